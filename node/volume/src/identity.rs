//! The identity file, which makes a directory a volume and binds it to one node of one cluster.
//!
//! **Invariant.** The file is written once, under a temporary name, and is renamed only after it has been synced. A
//! crash therefore leaves either a complete identity file or none.

use std::io;

use pacsvault_model::ids::{ClusterId, NodeName};
use pacsvault_ports::disk::Disk;

use crate::{
    crash,
    error::Error,
    format::{IDENTITY_NAME, Identity, SECTOR_BYTES, to_usize},
};

/// The temporary name of the identity file.
pub(crate) const IDENTITY_PART: &str = "volume.id.tmp";

/// The node that opens a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owner {
    /// The cluster to which the node belongs.
    pub cluster: ClusterId,
    /// The name of the node.
    pub node: NodeName,
}

/// Durably writes the identity file into an empty directory.
pub(crate) fn create_identity(disk: &dyn Disk, identity: &Identity) -> Result<(), Error> {
    for name in disk.names().map_err(Error::open("list the directory"))? {
        if name != IDENTITY_PART {
            return Err(Error::NotEmpty { found: name });
        }
        // CRASH(volume.format.1): leftover of a crashed format may stay; it is met again here.
        crash::point("volume.format.1");
        disk.remove(&name).map_err(Error::open("remove an incomplete identity file"))?;
    }
    // CRASH(volume.format.2): there may be an empty or torn temporary file. It is not an identity; format runs again.
    crash::point("volume.format.2");
    let file = disk.create(IDENTITY_PART, SECTOR_BYTES).map_err(Error::open("create the identity file"))?;
    file.write_at(0, &[&identity.encode()]).map_err(Error::open("write the identity file"))?;
    file.sync_data().map_err(Error::open("sync the identity file"))?;
    // CRASH(volume.format.3): whole bytes under a temporary name; as above.
    crash::point("volume.format.3");
    disk.rename(IDENTITY_PART, IDENTITY_NAME).map_err(Error::open("rename the identity file"))?;
    // CRASH(volume.format.4): the name may be the old or the new one; format runs again, or finds the volume there.
    crash::point("volume.format.4");
    disk.sync_names().map_err(Error::open("sync the directory entry of the identity file"))
}

/// Reads the identity file and checks that the volume belongs to `owner`. `names` lists the volume directory.
pub(crate) fn read_identity(disk: &dyn Disk, names: &[String], owner: &Owner) -> Result<Identity, Error> {
    if !names.iter().any(|name| name == IDENTITY_NAME) {
        return Err(Error::NotFormatted);
    }
    let file = disk.open(IDENTITY_NAME).map_err(Error::open("open the identity file"))?;
    let mut bytes = vec![0; to_usize(SECTOR_BYTES)];
    match file.read_at(0, &mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(Error::IdentityDamaged { reason: "the file is truncated" });
        }
        other => other.map_err(Error::open("read the identity file"))?,
    }
    let identity = Identity::decode(&bytes).map_err(|reason| Error::IdentityDamaged { reason })?;
    if identity.cluster != owner.cluster || identity.node != owner.node {
        let Identity { cluster, node, volume, .. } = identity;
        return Err(Error::Foreign { volume, node, cluster });
    }
    Ok(identity)
}
