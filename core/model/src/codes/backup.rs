//! What is said of repositories, backups and drills.

use super::{Code, Told::Exit, UNTOUCHED};

pub(super) const CODES: &[Code] = &[
    Code {
        name: "PV-BACKUP-DAMAGED",
        title: "the repository does not give back what it was given",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "A file of the repository is missing, cannot be read or has other bytes, or a snapshot lacks what its facts name.
            Snapshots share their content, so older ones are often damaged in the same place.",
        effect: "None in the vault. A restore has written all other files, and none that is wrong.",
        to_do: &[
            "Try again: a store that does not answer looks the same.",
            "Make a backup into a new repository now, while the vault has everything.",
            "To mend this one, follow \"Damage\" in docs/backup.md.",
        ],
        not_to_do: &["Do not run `pacsvault backup forget` on it, and do not delete it before the new one has passed a drill."],
    },
    Code {
        name: "PV-BACKUP-INCOMPLETE",
        title: "the snapshot lacks something",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "The vault did not give all that it listed, or the run was interrupted. The snapshot has the rest. It is tagged
            `incomplete`, and counts as no good backup.",
        effect: "None in the vault. What is missing is in no backup, unless an earlier snapshot has it.",
        to_do: &[
            "Read the problems printed above the error. Each has a code of its own.",
            "Run it again. It reads only what is missing or new.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-BACKUP-SHRUNK",
        title: "the vault has lost more than half since an earlier backup",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "The snapshot is complete, and has less than half of the versions or bytes of an earlier one. Only the first such run fails.",
        effect: "None by the backup. The last good snapshots stay until somebody removes them by name.",
        to_do: &[
            "`pacsvault audit show --action delete` says who deleted. `pacsvault restore` brings it back.",
            "If it was meant, run the backup again.",
        ],
        not_to_do: &["Do not empty the trash before you know who deleted."],
    },
    Code {
        name: "PV-DRILL",
        title: "a drill has failed",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "A study did not come back from a repository or medium, came back with another digest than the vault has, or
            was not opened by the foreign reader. Or there is no such reader on this machine.",
        effect: "None in the vault. Do not rely on that repository or medium.",
        to_do: &[
            "Read the problems printed above the error.",
            "`pacsvault backup verify --read-data` shows all the damage of a repository. Write a medium anew.",
            "An image with the right digest that the reader refuses was stored that way: ask who sent it.",
        ],
        not_to_do: &["Do not repeat the drill until it passes: it chooses other studies each time."],
    },
    Code {
        name: "PV-REPOSITORY",
        title: "the repository of backups cannot be used",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "It is not there or not reachable, the password or the credentials are wrong, it is full, or it has no such snapshot.",
        effect: UNTOUCHED,
        to_do: &[
            "Try `restic snapshots` with the same environment.",
            "For SFTP, `ssh` must log in without asking, and know the key of the host.",
            "Only `pacsvault backup forget` needs credentials that may delete.",
        ],
        not_to_do: &["Do not run `pacsvault backup init` where a disk is merely not mounted."],
    },
];
