//! Compares the RPC declarations with the protobuf schema, which the compiler cannot do.

use std::collections::BTreeSet;

use pacsvault_ports::peer::{DELEGATED_METHODS, Method};
use prost::Message;
use prost_types::FileDescriptorSet;

#[test]
fn every_rpc_in_the_schema_is_declared() {
    let schema = FileDescriptorSet::decode(
        &[pacsvault_proto::DESCRIPTORS, pacsvault_api::DESCRIPTORS].concat()[..],
    )
    .expect("the descriptors are valid");
    let mut defined = BTreeSet::new();
    for (file, service) in schema
        .file
        .iter()
        .flat_map(|file| file.service.iter().map(move |service| (file, service)))
    {
        for method in &service.method {
            defined.insert(format!(
                "/{}.{}/{}",
                file.package(),
                service.name(),
                method.name()
            ));
        }
    }

    let peer_methods = Method::ALL
        .iter()
        .map(|method| method.spec().path.to_owned());
    let archive_methods = DELEGATED_METHODS.iter().map(|(path, _)| (*path).to_owned());
    let declared: BTreeSet<String> = peer_methods.chain(archive_methods).collect();
    assert_eq!(
        defined, declared,
        "the schema and core/ports/src/peer/rpc.rs must list the same RPCs"
    );
}
