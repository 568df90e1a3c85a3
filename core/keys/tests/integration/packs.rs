//! Tests the encryption of packs and their members.

use pacsvault_keys::{
    Error, Keyring, RootKey, WriteEncryptor,
    pack::{NewMember, begin_pack, member_details, new_member},
};
use pacsvault_model::{
    catalog::{
        CommitRecord,
        command::{Attribute, WrappedItem},
        query::OutdatedItem,
    },
    encryption::PackState,
    ids::{ClusterId, Digest, LayoutVersion, ObjectKey, WriteId},
    layout::profile::Code,
    pack::{PackExtent, is_pack_key},
};
use proptest::{collection::btree_map, prelude::*, sample::select};

const DIGEST: Digest = Digest([9; 32]);
const EXTENT: PackExtent = PackExtent {
    offset: 1_000,
    length: 300,
};
const INSTANCE_NUMBER: u32 = 0x0020_0013;
/// Tags of the instance, series and study levels.
const TAGS: &[u32] = &[
    INSTANCE_NUMBER,
    0x0028_0008,
    0x0008_0018,
    0x0008_0060,
    0x0010_0010,
];

fn keyring() -> Keyring {
    let root = RootKey::new([3; 32]);
    Keyring::initial(ClusterId([7; 16]), &root)
        .with_generations(&root, 2)
        .expect("the root key matches")
}

fn instance_key(number: u8) -> ObjectKey {
    format!("main/1.2/1.3/1.{number}").parse().expect("a key")
}

fn record(encryptor: &WriteEncryptor) -> CommitRecord {
    let (content_id, encryption) = encryptor.commit_metadata(DIGEST, 700, 300);
    CommitRecord {
        write_id: encryption.write_id,
        key: encryptor.catalog_key().clone(),
        size_bytes: 700,
        content_id,
        profile: "standard".parse().expect("a profile name"),
        profile_version: 1,
        code: Code::new(4, 2).expect("a code"),
        layout: LayoutVersion(1),
        stripes: Vec::new(),
        media_type: "application/dicom".to_owned(),
        encryption,
        strict: false,
        coordinator: String::new(),
    }
}

fn loose_version(attributes: &[Attribute]) -> CommitRecord {
    let encryptor = keyring().begin_write(&instance_key(4), WriteId([1; 16]), attributes, [1; 32]);
    record(&encryptor.expect("the attributes are short"))
}

fn pack(number: u8) -> WriteEncryptor {
    let key = instance_key(4);
    begin_pack(
        &keyring(),
        &key.tenant,
        &key.collection(),
        WriteId([number; 16]),
        [number; 32],
    )
    .expect("the keyring is complete")
}

/// Returns the record of `source` as a member of `pack`.
fn move_into(pack: &WriteEncryptor, source: &CommitRecord) -> CommitRecord {
    let pack_record = record(pack);
    let mut member = source.clone();
    member.write_id = pack_record.write_id;
    member.encryption.write_id = pack_record.write_id;
    member.encryption.key = pack_record.encryption.key;
    member.encryption.extent = EXTENT;
    member.encryption.pack_state = PackState::Member;
    member.encryption.details =
        member_details(&keyring(), &pack.content_key, source, EXTENT).expect("the source is valid");
    member
}

fn typical_member() -> CommitRecord {
    let number = Attribute {
        tag: INSTANCE_NUMBER,
        value: "440".to_owned(),
    };
    move_into(&pack(2), &loose_version(&[number]))
}

#[test]
fn typical_member_details_take_ten_bytes_and_a_key() {
    assert_eq!(typical_member().encryption.details.len(), 10 + 32);
}

#[test]
fn pack_record_decrypts_under_its_reserved_key() {
    let pack = record(&pack(2));
    assert!(is_pack_key(&pack.key));
    let digest = keyring()
        .decrypt_details(&pack)
        .map(|details| details.digest);
    assert_eq!(digest, Ok(DIGEST));
}

#[test]
fn modified_member_record_is_rejected() {
    let modifications: [fn(&mut CommitRecord); 9] = [
        |member| member.key = instance_key(5),
        |member| member.size_bytes += 1,
        |member| member.content_id.0[31] ^= 1,
        |member| member.encryption.pack_state = PackState::Loose,
        |member| member.encryption.extent.offset = 0,
        |member| member.encryption.extent.length = 4,
        |member| member.encryption.details.truncate(8),
        |member| member.encryption.details.clear(),
        |member| {
            let other = record(&pack(3)).encryption;
            member.encryption.write_id = other.write_id;
            member.encryption.key = other.key;
        },
    ];
    for (index, modify) in modifications.iter().enumerate() {
        let mut member = typical_member();
        modify(&mut member);
        let result = keyring().decrypt_details(&member);
        assert_eq!(result, Err(Error::DecryptionFailed), "modification {index}");
    }
}

#[test]
fn rewrapping_a_pack_rotates_its_members() {
    let pack = record(&pack(2));
    let outdated = OutdatedItem {
        item: WrappedItem::Key(pack.write_id),
        content: Some((pack.key, pack.write_id)),
        encrypted: pack.encryption.key,
    };
    let mut keyring = keyring();
    keyring.activated = 2;
    let mut member = typical_member();
    member.encryption.key = keyring
        .rewrap(&outdated)
        .expect("the key can be unwrapped")
        .expect("the key is outdated");
    keyring.generations.remove(&1);
    assert!(keyring.decrypt_details(&member).is_ok());
}

proptest! {
    #[test]
    fn member_has_the_details_of_a_loose_version(
        values in btree_map(select(TAGS), "[-+ ]?[0-9]{0,11}|[a-zé]{0,70}", 0..4),
    ) {
        let attributes: Vec<Attribute> =
            values.into_iter().map(|(tag, value)| Attribute { tag, value }).collect();
        let keyring = keyring();
        let loose = loose_version(&attributes);
        let expected = keyring.decrypt_details(&loose)?;
        let packed = move_into(&pack(2), &loose);
        let repacked = move_into(&pack(3), &packed);
        prop_assert_eq!(&keyring.decrypt_details(&packed)?, &expected);
        prop_assert_eq!(&keyring.decrypt_details(&repacked)?, &expected);
        let extent_key = keyring.extent_key(&loose)?;
        prop_assert_eq!(&keyring.extent_key(&repacked)?, &extent_key);

        let member = NewMember {
            key: &loose.key,
            size_bytes: loose.size_bytes,
            digest: DIGEST,
            attributes: &attributes,
            extent: EXTENT,
            extent_key: &extent_key,
        };
        let imported = new_member(&keyring, &pack(2).content_key, &member)?;
        prop_assert_eq!(imported.content_id, packed.content_id);
        prop_assert_eq!(imported.details, packed.encryption.details);
        prop_assert_eq!(imported.study, packed.encryption.study);
        prop_assert_eq!(imported.series, packed.encryption.series);
    }
}
