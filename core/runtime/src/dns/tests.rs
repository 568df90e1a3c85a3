use std::{
    future::{pending, ready},
    net::{IpAddr, Ipv4Addr},
    sync::mpsc,
};

use parking_lot::Mutex;

use super::*;
use crate::dns::cache::WORKERS_MAX;

const NAME: &str = "node.example.org:7400";
const OLD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 7400);
const NEW: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 7400);

/// Returns a cache that knows [`OLD`]. Each further lookup hangs until an address is sent, and fails
/// if the sender is dropped.
async fn warm_cache() -> (Arc<Cache>, mpsc::Sender<SocketAddr>) {
    let (dns, answers) = mpsc::channel();
    let answers = Mutex::new(answers);
    let cache = Cache::new(move |_| {
        let answer = answers.lock().recv();
        Ok(vec![answer.map_err(io::Error::other)?])
    });
    let lookup = cache.look_up(NAME, Duration::MAX);
    dns.send(OLD).expect("the resolver exists");
    assert_eq!(lookup.addresses().await.expect("an answer"), [OLD]);
    (cache, dns)
}

#[tokio::test]
async fn failed_lookup_keeps_known_addresses() {
    let (cache, dns) = warm_cache().await;
    drop(dns);
    assert!(cache.look_up(NAME, Duration::MAX).answer().await.is_err());
    let addresses = cache.look_up(NAME, Duration::MAX).addresses().await;
    assert_eq!(addresses.expect("known addresses"), [OLD]);
}

#[tokio::test]
async fn expired_addresses_are_not_used() {
    let (cache, dns) = warm_cache().await;
    drop(dns);
    assert!(
        cache
            .look_up(NAME, Duration::ZERO)
            .addresses()
            .await
            .is_err()
    );
}

#[tokio::test]
async fn connection_does_not_wait_for_a_hanging_lookup() {
    let (cache, _dns) = warm_cache().await;
    let lookup = cache.look_up(NAME, Duration::MAX);
    let connection = connect_during(lookup, |addresses| ready(Ok::<_, ()>(addresses)));
    let result = tokio::time::timeout(Duration::ZERO, connection).await;
    assert_eq!(result.expect("no wait").expect("addresses"), Ok(vec![OLD]));
}

#[tokio::test]
async fn refused_connection_is_reported_during_a_hanging_lookup() {
    let (cache, _dns) = warm_cache().await;
    let lookup = cache.look_up(NAME, Duration::MAX);
    let result = connect_during(lookup, |_| ready(Err::<(), _>("refused"))).await;
    assert_eq!(result.expect("addresses"), Err("refused"));
}

#[tokio::test]
async fn changed_address_replaces_a_hanging_attempt() {
    let (cache, dns) = warm_cache().await;
    let lookup = cache.look_up(NAME, Duration::MAX);
    dns.send(NEW).expect("the resolver exists");
    let connect = |addresses: Vec<SocketAddr>| async move {
        if addresses == [OLD] {
            pending::<()>().await;
        }
        Ok::<_, ()>(addresses)
    };
    let result = connect_during(lookup, connect).await;
    assert_eq!(result.expect("addresses"), Ok(vec![NEW]));
}

#[tokio::test]
async fn hanging_lookups_use_a_bounded_number_of_threads() {
    let (cache, _dns) = warm_cache().await;
    for _ in 0..100 {
        cache.look_up(NAME, Duration::MAX);
    }
    assert_eq!(cache.worker_count(), 1);
    for index in 0..100 {
        cache.prefetch(&format!("node-{index}.example.org:7400"));
    }
    assert_eq!(cache.worker_count(), WORKERS_MAX);
}
