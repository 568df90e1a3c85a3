//! The identity file, which makes a directory a volume and binds it to one node of one cluster.
//!
//! # Invariants
//!
//! - The file is written under a temporary name, and is renamed only after it has been synced. A
//!   crash therefore leaves either a complete identity file or none.
//! - It has two copies in separate sectors. A damaged copy is rewritten from the other one.

use std::io;

use pacsvault_model::ids::{ClusterId, NodeName};
use pacsvault_ports::disk::{Disk, DiskFile};

use crate::{
    crash,
    error::Error,
    format::{IDENTITY_NAME, Identity, SECTOR_BYTES, to_usize},
    io_error::IoErrorCause,
};

/// The temporary name of the identity file.
pub(crate) const IDENTITY_TEMP_NAME: &str = "volume.id.tmp";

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
    for name in disk
        .list_files()
        .map_err(Error::open("list the directory"))?
    {
        if name != IDENTITY_TEMP_NAME {
            return Err(Error::NotEmpty { found: name });
        }
        // CRASH(volume.format.1): the temporary file of an interrupted attempt may remain. The next
        // attempt removes it here.
        crash::point("volume.format.1");
        disk.remove(&name)
            .map_err(Error::open("remove an incomplete identity file"))?;
    }
    // CRASH(volume.format.2): an empty or torn temporary file may remain. It is not an identity
    // file, so the volume is formatted again.
    crash::point("volume.format.2");
    let file = disk
        .create(IDENTITY_TEMP_NAME, 2 * SECTOR_BYTES)
        .map_err(Error::open("create the identity file"))?;
    file.write_at(0, &[&identity.encode()])
        .map_err(Error::open("write the identity file"))?;
    file.sync_data()
        .map_err(Error::open("sync the identity file"))?;
    // CRASH(volume.format.3): the complete contents may remain under the temporary name. The volume
    // is formatted again.
    crash::point("volume.format.3");
    disk.rename(IDENTITY_TEMP_NAME, IDENTITY_NAME)
        .map_err(Error::open("rename the identity file"))?;
    // CRASH(volume.format.4): the file has either name. With the temporary name the volume is
    // formatted again, and with the final name it is complete.
    crash::point("volume.format.4");
    disk.sync_dir()
        .map_err(Error::open("sync the directory entry of the identity file"))
}

/// Reads the identity file and checks that the volume belongs to `owner`. `names` lists the volume
/// directory.
pub(crate) fn read_identity(
    disk: &dyn Disk,
    names: &[String],
    owner: &Owner,
) -> Result<Identity, Error> {
    if !names.iter().any(|name| name == IDENTITY_NAME) {
        return Err(Error::NotFormatted);
    }
    let file = disk
        .open(IDENTITY_NAME)
        .map_err(Error::open("open the identity file"))?;
    let bytes = match [0, SECTOR_BYTES].map(|offset| read_sector(&*file, offset)) {
        [Err(error), Err(_)] if error.kind() == io::ErrorKind::UnexpectedEof => {
            return Err(Error::IdentityCorrupt {
                reason: "the file is truncated",
            });
        }
        [Err(error), Err(_)] => return Err(Error::open("read the identity file")(error)),
        [Err(error), _] | [_, Err(error)]
            if IoErrorCause::classify(&error) != IoErrorCause::Media =>
        {
            return Err(Error::open("read the identity file")(error));
        }
        copies => copies.into_iter().flatten().collect::<Vec<_>>().concat(),
    };
    let identity = Identity::decode(&bytes).map_err(|reason| Error::IdentityCorrupt { reason })?;
    if identity.cluster != owner.cluster || identity.node != owner.node {
        let Identity {
            cluster,
            node,
            volume,
            ..
        } = identity;
        return Err(Error::WrongOwner {
            volume,
            node,
            cluster,
        });
    }
    Ok(identity)
}

/// Rewrites a copy of `identity` that is corrupt or unreadable.
pub(crate) fn repair_identity(disk: &dyn Disk, identity: &Identity) -> io::Result<()> {
    let file = disk.open(IDENTITY_NAME)?;
    let expected = &identity.encode()[..to_usize(SECTOR_BYTES)];
    for offset in [0, SECTOR_BYTES] {
        let copy = match read_sector(&*file, offset) {
            Err(error) if IoErrorCause::classify(&error) != IoErrorCause::Media => {
                return Err(error);
            }
            result => result.unwrap_or_default(),
        };
        if copy != expected {
            // CRASH(volume.identity.1): this copy may stay damaged. The other one is not written,
            // and the next recovery repeats the repair.
            crash::point("volume.identity.1");
            file.write_at(offset, &[expected])?;
            // A failed data sync is always classified as a media error.
            file.sync_data().map_err(io::Error::other)?;
        }
    }
    Ok(())
}

fn read_sector(file: &dyn DiskFile, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; to_usize(SECTOR_BYTES)];
    file.read_at(offset, &mut bytes).map(|()| bytes)
}
