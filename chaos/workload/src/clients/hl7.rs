//! Sends HL7 v2 patient updates and merges over MLLP.

use anyhow::{Context, Result, ensure};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use super::within;
use crate::{config::Config, instance::ISSUER, record::Patient};

const START_BLOCK: u8 = 0x0b;
const END_BLOCK: u8 = 0x1c;
const RESPONSE_BYTES_MAX: u64 = 64 << 10;

/// Sends an A40 that merges the ID `source` into `patient`, or an A08 if there is no source.
pub async fn send(
    config: &Config,
    address: &str,
    patient: &Patient,
    source: Option<&str>,
) -> Result<()> {
    let application = &config.ae_title;
    let event = if source.is_some() { "A40" } else { "A08" };
    let time = jiff::Timestamp::now().strftime("%Y%m%d%H%M%S");
    let control_id = rand::random::<u64>();
    let mut message = format!(
        "MSH|^~\\&|{application}||PACSVAULT||{time}||ADT^{event}|{control_id}|P|2.5.1\r\
         PID|||{}^^^{ISSUER}||{}||{}|{}\r",
        patient.id, patient.name, patient.birth_date, patient.sex
    );
    if let Some(source) = source {
        message += &format!("MRG|{source}^^^{ISSUER}\r");
    }
    let response = within(config.timeout, exchange(address, &message)).await??;
    let segment = response.split('\r').find(|line| line.starts_with("MSA|"));
    let segment = segment.context("the connection was closed without an acknowledgement")?;
    ensure!(
        segment.starts_with(&format!("MSA|AA|{control_id}")),
        "negative acknowledgement: {segment}"
    );
    Ok(())
}

async fn exchange(address: &str, message: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let frame = [&[START_BLOCK], message.as_bytes(), &[END_BLOCK, b'\r']].concat();
    stream.write_all(&frame).await?;
    let mut response = Vec::new();
    let mut reader = BufReader::new(stream.take(RESPONSE_BYTES_MAX));
    reader.read_until(END_BLOCK, &mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}
