//! A DICOM gateway that serves C-ECHO, C-STORE and C-FIND. It streams each instance from the association
//! to the cluster, and reports success only after the instance is durable.
//!
//! Usage: `gateway IP:PORT AE_TITLE=IP...`, with the variables of [`Builder::from_env`].

use std::{collections::VecDeque, env, io, net::IpAddr, pin::pin, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use dicom_core::{
    DataDictionary, DataElement, PrimitiveValue, VR, dictionary::DataDictionaryEntry,
    header::Header,
};
use dicom_dictionary_std::{StandardDataDictionary, tags};
use dicom_object::{FileMetaTableBuilder, InMemDicomObject};
use dicom_transfer_syntax_registry::{
    TransferSyntaxIndex, TransferSyntaxRegistry, entries::IMPLICIT_VR_LITTLE_ENDIAN,
};
use dicom_ul::{
    Pdu, ServerAssociationOptions,
    association::{
        Association,
        server::{AccessControl, AsyncServerAssociation},
    },
    pdu::{AssociationRJServiceUserReason, PDataValue, PDataValueType, UserIdentity},
};
use futures::{Stream, TryStreamExt, stream};
use pacsvault_sdk::{Attributes, Builder, Client, Error, Query, api::Level};
use tokio::{
    io::AsyncReadExt,
    net::{TcpListener, TcpStream},
};
use tokio_util::io::StreamReader;

// Command fields and statuses (DICOM PS3.7 §9.3 and §C).
const C_STORE: u16 = 0x0001;
const C_FIND: u16 = 0x0020;
const C_ECHO: u16 = 0x0030;
const C_CANCEL: u16 = 0x0fff;
const RESPONSE: u16 = 0x8000;
const NO_DATA_SET: u16 = 0x0101;
const SUCCESS: u16 = 0;
const PENDING: u16 = 0xff00;
const OUT_OF_RESOURCES: u16 = 0xa700;
const UNABLE_TO_PROCESS: u16 = 0xc000;

const PDU_BYTES_MAX: u32 = 256 << 10;
/// The limit for a command or a query, which are read into memory.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = env::args().skip(1);
    let address = arguments
        .next()
        .context("usage: gateway IP:PORT AE_TITLE=IP...")?;
    let peers = Vec::from_iter(arguments);
    let client = Builder::from_env()?.connect().await?;
    let listener = TcpListener::bind(address).await?;
    loop {
        let (socket, _) = listener.accept().await?;
        let session = serve(socket, client.clone(), peers.clone());
        tokio::spawn(async {
            session
                .await
                .inspect_err(|error| eprintln!("an association failed: {error:#}"))
        });
    }
}

/// Accepts an association from `ip` only if its calling AE title is listed with that address.
struct KnownPeers {
    peers: Vec<String>,
    ip: IpAddr,
}

impl AccessControl for KnownPeers {
    fn check_access(
        &self,
        _own_title: &str,
        calling_title: &str,
        _called_title: &str,
        _user: Option<&UserIdentity>,
    ) -> Result<(), AssociationRJServiceUserReason> {
        if self.peers.contains(&format!("{calling_title}={}", self.ip)) {
            Ok(())
        } else {
            Err(AssociationRJServiceUserReason::CallingAETitleNotRecognized)
        }
    }
}

async fn serve(socket: TcpStream, client: Client, peers: Vec<String>) -> Result<()> {
    socket.set_nodelay(true)?;
    let ip = socket.peer_addr()?.ip();
    let options = ServerAssociationOptions::new()
        .ae_access_control(KnownPeers { peers, ip })
        .promiscuous(true)
        .max_pdu_length(PDU_BYTES_MAX)
        .read_timeout(IDLE_TIMEOUT);
    let association = options.establish_async(socket).await?;
    let client = client.on_behalf_of(association.peer_ae_title())?;
    let mut peer = Peer {
        association,
        values: VecDeque::new(),
        context_id: 0,
        has_more: false,
    };
    while let Some(command) = peer.next_command().await? {
        let outcome = match command.element(tags::COMMAND_FIELD)?.to_int()? {
            C_ECHO => Ok(()),
            C_STORE => store(&mut peer, &client, &command).await?,
            C_FIND => find(&mut peer, &client, &command).await?,
            C_CANCEL => continue,
            field => bail!("the command {field:#06x} is not supported"),
        };
        let status = match outcome.inspect_err(|error| eprintln!("a request failed: {error}")) {
            Ok(()) => SUCCESS,
            Err(error) if error.is_transient() => OUT_OF_RESOURCES,
            Err(_) => UNABLE_TO_PROCESS,
        };
        peer.respond(&command, status, None).await?;
    }
    Ok(())
}

/// The inner result is the outcome of the request. An outer error ends the association.
async fn store(
    peer: &mut Peer,
    client: &Client,
    command: &InMemDicomObject,
) -> Result<Result<(), Error>> {
    let mut head = [&[0; 128][..], b"DICM"].concat();
    FileMetaTableBuilder::new()
        .media_storage_sop_class_uid(command.element(tags::AFFECTED_SOP_CLASS_UID)?.to_str()?)
        .media_storage_sop_instance_uid(command.element(tags::AFFECTED_SOP_INSTANCE_UID)?.to_str()?)
        .transfer_syntax(peer.transfer_syntax()?)
        .build()?
        .write(&mut head)?;
    peer.has_more = true;
    let file = head.as_slice().chain(StreamReader::new(peer.fragments()));
    let outcome = match client.store(file).skip_receipt().await {
        Err(Error::Io(error)) => return Err(error.into()),
        outcome => outcome.map(drop),
    };
    // The cluster can refuse an instance before it has been read completely.
    peer.fragments().try_for_each(|_| async { Ok(()) }).await?;
    Ok(outcome)
}

async fn find(
    peer: &mut Peer,
    client: &Client,
    command: &InMemDicomObject,
) -> Result<Result<(), Error>> {
    let syntax = TransferSyntaxRegistry
        .get(&peer.transfer_syntax()?)
        .context("unknown transfer syntax")?;
    let keys = InMemDicomObject::read_dataset_with_ts(&peer.read_message().await?[..], syntax)?;
    let level = keys.element(tags::QUERY_RETRIEVE_LEVEL)?.to_str()?;
    let level = Level::from_str_name(&format!("LEVEL_{level}")).context("unknown level")?;
    let mut query = Query::new(level).ignore_unsupported_filters();
    for key in &keys {
        if let (Some(keyword), Ok(value)) = (keyword_of(key), key.to_str()) {
            query = query.filter(keyword, value);
        }
    }
    let mut matches = client.find(query);
    loop {
        let attributes = match matches.try_next().await {
            Ok(Some(attributes)) => attributes,
            outcome => return Ok(outcome.map(drop)),
        };
        let mut identifier = Vec::new();
        fill_in(&keys, &attributes).write_dataset_with_ts(&mut identifier, syntax)?;
        peer.respond(command, PENDING, Some(identifier)).await?;
    }
}

/// Returns the keyword of a key that describes the matches, as opposed to the query.
fn keyword_of(key: &impl Header) -> Option<&'static str> {
    let entry = StandardDataDictionary.by_tag(key.tag())?;
    let is_control =
        [tags::QUERY_RETRIEVE_LEVEL, tags::SPECIFIC_CHARACTER_SET].contains(&key.tag());
    (!is_control && key.tag().element() > 0 && key.tag().group().is_multiple_of(2))
        .then(|| entry.alias())
}

fn fill_in(keys: &InMemDicomObject, attributes: &Attributes) -> InMemDicomObject {
    let mut identifier = keys.clone();
    for key in keys {
        let Some(keyword) = keyword_of(key) else {
            continue;
        };
        identifier.put(
            match attributes
                .get(keyword)
                .map(|text| (text, text.parse::<u16>()))
            {
                Some((_, Ok(number))) if key.vr() == VR::US => {
                    DataElement::new(key.tag(), VR::US, PrimitiveValue::from(number))
                }
                Some((text, _)) if key.vr() != VR::US => {
                    DataElement::new(key.tag(), key.vr(), text.as_str())
                }
                _ => DataElement::empty(key.tag(), key.vr()),
            },
        );
    }
    identifier.put(DataElement::new(
        tags::SPECIFIC_CHARACTER_SET,
        VR::CS,
        "ISO_IR 192",
    ));
    identifier
}

/// Splits the PDUs of an association into messages.
struct Peer {
    association: AsyncServerAssociation<TcpStream>,
    /// The fragments that have been received but not read.
    values: VecDeque<PDataValue>,
    context_id: u8,
    /// Whether the current command or data set has further fragments.
    has_more: bool,
}

impl Peer {
    /// Returns `None` after the peer has released the association.
    async fn next_command(&mut self) -> Result<Option<InMemDicomObject>> {
        if self.values.is_empty() {
            match self.association.receive().await? {
                Pdu::PData { data } => self.values.extend(data),
                Pdu::ReleaseRQ => {
                    return Ok(self
                        .association
                        .send(&Pdu::ReleaseRP)
                        .await
                        .map(|()| None)?);
                }
                pdu => bail!("unexpected {}", pdu.short_description()),
            }
        }
        let bytes = self.read_message().await?;
        Ok(Some(InMemDicomObject::read_dataset_with_ts(
            &bytes[..],
            &IMPLICIT_VR_LITTLE_ENDIAN.erased(),
        )?))
    }

    async fn read_message(&mut self) -> Result<Vec<u8>> {
        self.has_more = true;
        let mut fragments = pin!(self.fragments());
        let mut message = Vec::new();
        while let Some(fragment) = fragments.try_next().await? {
            message.extend(fragment);
            ensure!(message.len() <= MESSAGE_BYTES_MAX, "a message is too large");
        }
        Ok(message)
    }

    /// Returns the rest of the current command or data set. It fails if the peer aborts.
    fn fragments(&mut self) -> impl Stream<Item = io::Result<Bytes>> + Send {
        stream::try_unfold(self, |peer| async {
            while peer.has_more {
                if let Some(value) = peer.values.pop_front() {
                    peer.context_id = value.presentation_context_id;
                    peer.has_more = !value.is_last;
                    return Ok(Some((value.data.into(), peer)));
                }
                match peer.association.receive().await.map_err(io::Error::other)? {
                    Pdu::PData { data } => peer.values.extend(data),
                    _ => return Err(io::ErrorKind::ConnectionAborted.into()),
                }
            }
            Ok(None)
        })
    }

    fn transfer_syntax(&self) -> Result<String> {
        let mut contexts = self.association.presentation_contexts().iter();
        let context = contexts.find(|context| context.id == self.context_id);
        Ok(context
            .context("unknown presentation context")?
            .transfer_syntax
            .clone())
    }

    async fn respond(
        &mut self,
        request: &InMemDicomObject,
        status: u16,
        data_set: Option<Vec<u8>>,
    ) -> Result<()> {
        let number = |tag, value: u16| DataElement::new(tag, VR::US, PrimitiveValue::from(value));
        let numbers = [
            number(
                tags::COMMAND_FIELD,
                RESPONSE | request.element(tags::COMMAND_FIELD)?.to_int::<u16>()?,
            ),
            number(
                tags::MESSAGE_ID_BEING_RESPONDED_TO,
                request.element(tags::MESSAGE_ID)?.to_int()?,
            ),
            number(
                tags::COMMAND_DATA_SET_TYPE,
                if data_set.is_some() { 0 } else { NO_DATA_SET },
            ),
            number(tags::STATUS, status),
        ];
        let uids = [
            tags::AFFECTED_SOP_CLASS_UID,
            tags::AFFECTED_SOP_INSTANCE_UID,
        ];
        let uids = uids.into_iter().filter_map(|tag| request.get(tag).cloned());
        let mut command = Vec::new();
        InMemDicomObject::command_from_element_iter(uids.chain(numbers))
            .write_dataset_with_ts(&mut command, &IMPLICIT_VR_LITTLE_ENDIAN.erased())?;
        for (value_type, data) in [
            (PDataValueType::Command, Some(command)),
            (PDataValueType::Data, data_set),
        ] {
            let Some(data) = data else { continue };
            let value = PDataValue {
                presentation_context_id: self.context_id,
                value_type,
                is_last: true,
                data,
            };
            self.association
                .send(&Pdu::PData { data: vec![value] })
                .await?;
        }
        Ok(())
    }
}
