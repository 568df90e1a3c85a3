//! Benchmarks shard transfers over mutual TLS on the loopback interface, with the client and the
//! server in one process. It reports the throughput in MB/s and the CPU seconds per GB for both
//! ends together.
//!
//! `cargo run --release -p pacsvault-transport --example rpc_bench [shard_KiB [concurrent [MiB]]]`
#![allow(clippy::unwrap_used, reason = "a benchmark may stop with a panic")]

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use pacsvault_model::{
    ids::{Digest, ShardIndex, StripeIndex, VolumeId, WallMillis, WriteId},
    layout::profile::Code,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Class, ErrorCode, GetShard, Peer, Principal, PutShard, Reply, Request, RequestError,
        Service, ShardData, Target,
    },
};
use pacsvault_security::{Authority, Credentials, Role, pki};
use pacsvault_transport::{Server, ServerTls, TonicPeer};
use tokio::net::TcpListener;

/// A service that discards every write and returns the same shard for every read.
struct NullService {
    shard: ShardData,
}

impl Service for NullService {
    fn handle(
        &self,
        _: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let reply = match request {
            Request::PutShard(put) => {
                let PutShard { volume, header, .. } = *put;
                Ok(Reply::PutShard(DurableShard {
                    id: header.id,
                    volume,
                    digest: header.digest,
                    epoch: 0,
                }))
            }
            Request::GetShard(_) => Ok(Reply::GetShard(Box::new(self.shard.clone()))),
            _ => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "not in this benchmark",
            )),
        };
        Box::pin(std::future::ready(reply))
    }
}

/// Returns the user and system CPU time of this process from `/proc/self/stat`. `USER_HZ` is 100 on
/// Linux.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = stat
        .rsplit(')')
        .next()
        .unwrap()
        .split_whitespace()
        .collect();
    let ticks: f64 = fields[11].parse::<f64>().unwrap() + fields[12].parse::<f64>().unwrap();
    ticks / 100.0
}

fn credentials(authority: &Authority, role: Role, name: &str) -> Credentials {
    let millis = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis();
    let now = WallMillis(u64::try_from(millis).unwrap());
    let request = pki::CertificateRequest {
        role,
        name,
        hosts: &[],
        now,
        days: 30,
    };
    let issued = authority.certify(&request).unwrap();
    Credentials::from_pem(
        authority.certificate_pem(),
        &issued.certificate_pem,
        &issued.key_pem,
        now,
    )
    .unwrap()
}

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args()
        .skip(1)
        .map(|text| text.parse::<usize>().unwrap());
    let shard_bytes = arguments.next().unwrap_or(128) << 10;
    let concurrency = arguments.next().unwrap_or(96);
    let total_bytes = arguments.next().unwrap_or(4096) << 20;
    let calls = total_bytes / shard_bytes;

    let volume = VolumeId([7; 16]);
    let id = ShardId {
        write_id: WriteId([1; 16]),
        stripe: StripeIndex(0),
        shard: ShardIndex(2),
    };
    let header = ShardHeader {
        id,
        code: Code::new(4, 2).unwrap(),
        stripe_bytes: 4 * shard_bytes as u64,
        digest: Digest([3; 32]),
        merkle_path: vec![Digest([4; 32]); 3],
        chunk_crcs: vec![5; shard_bytes.div_ceil(64 << 10)],
        label: Bytes::from(vec![6; 120]),
    };
    let data = Bytes::from(vec![0x5a; shard_bytes]);

    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis();
    let authority = Authority::generate(WallMillis(u64::try_from(now).unwrap())).unwrap();
    let tls = ServerTls::new(&credentials(&authority, Role::Node, "node-1")).unwrap();
    let shard = ShardData {
        header: header.clone(),
        offset_bytes: 0,
        data: data.clone(),
    };
    let server = Server::new(tls, Arc::new(NullService { shard }), None).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = Target {
        address: listener.local_addr().unwrap().to_string(),
        name: Some("node-1".parse().unwrap()),
    };
    tokio::spawn(server.serve(listener, std::future::pending()));
    let peer = Arc::new(TonicPeer::new(Arc::new(credentials(
        &authority,
        Role::Gateway,
        "gateway-1",
    ))));

    let put = Request::PutShard(Box::new(PutShard {
        volume,
        header,
        data,
        repair: false,
    }));
    let get = Request::GetShard(GetShard {
        volume,
        id,
        offset_bytes: 0,
        len_bytes: shard_bytes as u64,
        background: false,
    });
    for (name, request) in [
        ("warm-up", &put),
        ("put", &put),
        ("get", &get),
        ("put", &put),
        ("get", &get),
    ] {
        let started_at = Instant::now();
        let cpu = cpu_seconds();
        stream::iter(0..calls)
            .map(|_| peer.call(&target, request.clone(), Duration::from_secs(30)))
            .buffer_unordered(concurrency)
            .for_each(|reply| {
                reply.unwrap();
                std::future::ready(())
            })
            .await;
        let seconds = started_at.elapsed().as_secs_f64();
        let cpu = cpu_seconds() - cpu;
        #[allow(clippy::cast_precision_loss, reason = "the result is only displayed")]
        let gigabytes = (calls * shard_bytes) as f64 / 1e9;
        println!(
            "{name:8} {:6.0} MB/s  {:.2} CPU s/GB  ({calls} x {} KiB, {concurrency} concurrent)",
            gigabytes * 1e3 / seconds,
            cpu / gigabytes,
            shard_bytes >> 10
        );
    }
}
