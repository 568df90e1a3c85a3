//! What coordinators and clients say when they store, read and repair content.

use super::{
    Class::{Bug, Corrupt, NotFound, Reject, Retry, Unknown},
    Code, NOT_STORED, REFUSED,
    Told::{Fault, Warning},
    UNTOUCHED,
};

pub(super) const CODES: &[Code] = &[
    Code {
        name: "PV-BELOW-CONTRACT",
        title: "stored, but less protected than an acknowledgement must promise",
        told: &[Fault(Unknown)],
        said_by: "coordinator, when it repeats an attempt that was sealed before",
        meaning: "An earlier try of the same attempt was sealed, and its answer was lost. Since then the content has
            lost protection: shards were lost, or were brought together in fewer sites while others were away. By now it
            survives less than the profile's floor, or less than its whole contract if the write was `strict`. An
            acknowledgement would have to claim more than what holds.",
        effect: "The instance is stored and visible. Repair brings it back to its contract as soon as enough places
            answer.",
        to_do: &[
            "Keep the sender's copy and write again, some time later. If the stored version is protected well enough by
            then, you get its receipt; otherwise the same content is stored as a new version.",
            "`pacsvault status` shows what is away, and what repair waits for.",
        ],
        not_to_do: &["Do not treat it as refused: readers may see it."],
    },
    Code {
        name: "PV-CHANGED",
        title: "something changed between looking and acting",
        told: &[Fault(Retry)],
        said_by: "catalog; client that reads through a node",
        meaning: "Somebody else was faster. A stripe was moved or deleted before its repair was sealed. Or the object
            got a newer version, or lost its newest one, while it was verified, or looked up to be read through a node.
            Nothing was done.",
        effect: UNTOUCHED,
        to_do: &["Repeat. Repair plans anew by itself."],
        not_to_do: &[],
    },
    Code {
        name: "PV-CONTENT-DIGEST",
        title: "the content read is not the content stored",
        told: &[Fault(Bug)],
        said_by: "coordinator, client, `pacsvault probe`",
        meaning: "Every piece passed its own checks, and still the whole content has another BLAKE3 than the catalog
            says; or the probe read other bytes than it wrote. This must not happen.",
        effect: "Do not trust the bytes that were given out. What is on the volumes is probably intact.",
        to_do: &[
            "Do not use the bytes; delete the output.",
            "Run `pacsvault verify KEY`, read again from another machine, and report the result with the versions of
            client and nodes.",
        ],
        not_to_do: &["Do not rewrite or delete the object before this is understood."],
    },
    Code {
        name: "PV-CORRUPT",
        title: "a volume sent a shard that fails verification",
        told: &[Fault(Corrupt)],
        said_by: "coordinator",
        meaning: "The shard that arrived is not the one asked for, does not lead to the stripe's Merkle root in the
            catalog, or fails its checksums. Other shards are read instead.",
        effect: "None while `k` other shards can be read; the object has one healthy shard less than promised.",
        to_do: &[
            "`pacsvault verify KEY` shows which shard and volume.",
            "Check that disk (SMART, kernel log). What is damaged is rebuilt by itself: see `pacsvault repair status`.
            If the disk is failing, see docs/operations.md, \"A disk died\".",
        ],
        not_to_do: &["Do not ignore repeated errors of one volume: it is losing data."],
    },
    Code {
        name: "PV-DELETED",
        title: "this very write was sealed and then deleted",
        told: &[Fault(Reject)],
        said_by: "coordinator",
        meaning: "An earlier try of the same attempt was sealed. Somebody deleted that version before the retry was
            answered.",
        effect: "The content is not stored any more.",
        to_do: &["If it should be stored, send it again: a new attempt is a new version."],
        not_to_do: &["Do not count it as stored."],
    },
    Code {
        name: "PV-COPY-UNPROVEN",
        title: "a new encoding did not read back, so the old one stays",
        told: &[Fault(Retry)],
        said_by: "leader, in `pacsvault status`",
        meaning: "A version was written again for the cold tier, or for its way back. Before that takes the place of the old
            encoding, the leader proves each of its shards and reads all its content. A volume did not answer, or gave other
            bytes than it had confirmed.",
        effect: "None. The version is kept as before, and can be read. The new shards are swept after a day.",
        to_do: &[
            "Nothing, if a node was away: the study is tried again, after a pause that grows to an hour and a half.",
            "If the same volume is named again, look at its disk, and drain it: `pacsvault drain`.",
        ],
        not_to_do: &["Do not store the study again: nothing of it is lost."],
    },
    Code {
        name: "PV-DIGEST-MISMATCH",
        title: "the content is not what was declared",
        told: &[Fault(Reject)],
        said_by: "coordinator",
        meaning: "The BLAKE3 of the bytes received differs from the one that the sender declared. Either the bytes were
            changed on the way, or the wrong digest was declared.",
        effect: NOT_STORED,
        to_do: &["Read the source again and resend. If it repeats, suspect memory, disk or software of the sender."],
        not_to_do: &["Do not leave out the digest to get the write through."],
    },
    Code {
        name: "PV-FENCED",
        title: "a volume was fenced while the write was under way",
        told: &[Fault(Retry)],
        said_by: "catalog at sealing",
        meaning: "A volume that had confirmed a shard of this write was taken out of service before the write was
            sealed. So the shard does not count.",
        effect: NOT_STORED,
        to_do: &[
            "Send again: the shards are placed on other volumes. Our client does so by itself.",
            "See why the volume was fenced: `pacsvault status` and the log of its node.",
        ],
        not_to_do: &["Do not format the disk before you know why it was fenced: see PV-VOLUME-FENCED."],
    },
    Code {
        name: "PV-FILE-CHANGED",
        title: "the file was written to while it was read",
        told: &[Fault(Reject)],
        said_by: "client",
        meaning: "Somebody wrote to the file, or put another one in its place, between the first look at it and the end
            of reading. What was read may be a mixture of old and new content.",
        effect: "Nothing was stored of that file.",
        to_do: &[
            "Wait until the program that writes it has finished, then run the same command again: what is stored is not
            sent again.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-NO-PROFILE",
        title: "no such profile",
        told: &[Fault(Reject)],
        said_by: "coordinator, command line",
        meaning: "The write names a profile that does not exist in the cluster. Or `pacsvault plan` was asked about
            fewer than two storage nodes, for which there is no built-in profile.",
        effect: REFUSED,
        to_do: &[
            "Name one of the profiles that the message lists, or none for the cluster's default.",
            "For `pacsvault plan`: name at least two nodes.",
        ],
        not_to_do: &["Do not create a profile of the wanted name without judging it with `pacsvault plan` first."],
    },
    Code {
        name: "PV-NO-VOLUMES",
        title: "too few volumes take new shards",
        told: &[Fault(Retry), Warning],
        said_by: "coordinator; as a warning the node that leads",
        meaning: "Fewer writable volumes are left than the profile's floor needs. The message counts those that are on
            absent nodes, fenced or read-only, and those that failed in this very write.

            As a warning: volumes are full. For want of room, new content is refused under a profile, or stored content
            stays where the next node that fails may lose it.",
        effect: "Nothing was stored by this attempt. Stored studies stay readable as far as their nodes answer.",
        to_do: &[
            "`pacsvault status`: start nodes that are away, add volumes where disks are full or fenced.",
            "Delete studies that are not needed: their space comes back within hours. See docs/operations.md, \"Disks
            fill up\".",
            "Send again afterwards.",
        ],
        not_to_do: &["Do not free space by removing `seg-*` files from a volume: they hold studies."],
    },
    Code {
        name: "PV-NOT-AUTHENTIC",
        title: "what is stored does not open with its key",
        told: &[Fault(Corrupt)],
        said_by: "coordinator, `pacsvault key`",
        meaning: "The content, or what describes it, was changed, cut off, or put in the place of something else, by somebody
            who could also change the catalog. Or the keyring is not the one with which it was written. Nothing of it was
            given out.",
        effect: "What this concerns cannot be read with these keys. A disk that damages shards is no cause: that is found and
            mended before (PV-CORRUPT).",
        to_do: &[
            "If everything is refused, compare the keyring of this process with that of another one: `pacsvault key status`
            on both.",
            "If one object is, find out who had access to the nodes, and keep their logs: `pacsvault head KEY` names the
            entry that wrote the record.",
        ],
        not_to_do: &["Do not make new keys with `pacsvault pki init`: they open nothing that is stored."],
    },
    Code {
        name: "PV-NOT-FOUND",
        title: "not stored",
        told: &[Fault(NotFound)],
        said_by: "coordinator, catalog, command line",
        meaning: "No live version is stored under this key (or study, or version). A replica that lags behind never
            gives this answer alone: a linearizable read confirmed it. So nothing is missing merely because it was
            acknowledged a moment ago.",
        effect: "None by itself. If you hold a receipt for this key and nobody deleted it, treat it as an incident: see
            below.",
        to_do: &[
            "Check the key and the tenant: `pacsvault ls`, `pacsvault ls STUDY`.",
            "If you hold a receipt for it: prove the receipt with `pacsvault receipt verify FILE --ca ca.pem`, compare
            its cluster id with `pacsvault status`, and look for a deletion in your own records. Deleted versions are
            not listed.",
            "If the receipt is proven and nobody deleted the version: delete nothing more, remove no files from the
            nodes' disks, and report it.",
        ],
        not_to_do: &[
            "Do not assume that other places (modality, old archive) have lost the study too. Look there, and delete
            nothing before this is settled.",
        ],
    },
    Code {
        name: "PV-RANGE",
        title: "the range begins beyond the end",
        told: &[Fault(Reject)],
        said_by: "coordinator, client",
        meaning: "The first byte asked for lies beyond the content.",
        effect: UNTOUCHED,
        to_do: &["Ask for a range within the size that `pacsvault head KEY` shows."],
        not_to_do: &[],
    },
    Code {
        name: "PV-READ-FILE",
        title: "the file to store cannot be read",
        told: &[Fault(Reject)],
        said_by: "client",
        meaning: "Reading it failed in the middle.",
        effect: "Nothing was stored of that file.",
        to_do: &["Check the file and its disk; send again."],
        not_to_do: &[],
    },
    Code {
        name: "PV-REPAIR",
        title: "a stripe could not be repaired now",
        told: &[Fault(Retry), Fault(Bug)],
        said_by: "the node that repairs, to the leader",
        meaning: "A node was asked to rebuild shards of a stripe or to move them, and could not. Too few sound shards
            could be read at that moment, a volume did not take the new shard in time, or the log refused its new place.
            The message says which. The class is that of the volume's answer, if it was a volume that refused. Bug:
            shards that were read and proven could not be decoded.",
        effect: "None: the stripe is as it was. The leader tries again for ever, after pauses that double up to a
            minute; `pacsvault repair status` names the reasons.",
        to_do: &[
            "Nothing, as long as it passes.",
            "If it lasts, read the reasons: bring back nodes and disks that are away, make room on volumes that are
            full.",
            "`pacsvault verify KEY` tells shard by shard what is away, missing and damaged.",
        ],
        not_to_do: &["Do not format or fence volumes that hold shards of such a stripe."],
    },
    Code {
        name: "PV-SHORT-READ",
        title: "the node ended its answer early",
        told: &[Fault(Retry)],
        said_by: "client that reads through a node",
        meaning: "A node stopped sending before all announced bytes came. Usually its process was stopping.",
        effect: UNTOUCHED,
        to_do: &["Read again; the client asks another node."],
        not_to_do: &["Do not use the partial bytes."],
    },
    Code {
        name: "PV-SIGNATURE",
        title: "the receipt cannot be signed",
        told: &[Fault(Bug)],
        said_by: "coordinator",
        meaning: "The write was sealed, but the coordinator's key refused to sign.",
        effect: "The content is stored.",
        to_do: &[
            "`pacsvault receipt fetch KEY --out FILE` gives a receipt signed by another coordinator.",
            "Replace the key and certificate of this one.",
        ],
        not_to_do: &["Do not send the content under another key."],
    },
    Code {
        name: "PV-SIZE-MISMATCH",
        title: "the content is not as long as declared",
        told: &[Fault(Reject)],
        said_by: "coordinator",
        meaning: "The stream ended before the declared size, or went on beyond it.",
        effect: NOT_STORED,
        to_do: &[
            "Send the whole content with its right size. A file that grows while it is read gives this error: store it
            when it is complete.",
        ],
        not_to_do: &["Do not leave out the size to get a cut-off stream accepted."],
    },
    Code {
        name: "PV-TOO-LARGE",
        title: "the content has too many stripes",
        told: &[Fault(Reject)],
        said_by: "coordinator",
        meaning: "An object has at most 65 536 stripes of 16 MiB: 1 TiB.",
        effect: REFUSED,
        to_do: &["Split the content into several documents or instances."],
        not_to_do: &["Do not retry unchanged."],
    },
    Code {
        name: "PV-TOO-WEAK",
        title: "too few places answered to protect the write",
        told: &[Fault(Retry)],
        said_by: "coordinator before sealing, catalog at sealing",
        meaning: "The shards that volumes confirmed as durable do not survive the least that is required. That is the
            profile's floor (built-in profiles: the loss of any one node), or its whole contract if the write was
            `strict`. The message names the failures that would lose the data, with the arithmetic.",
        effect: "Nothing was stored by this attempt and nothing is visible. The sender still has the only copy.",
        to_do: &[
            "`pacsvault status`: bring back the nodes or the site named, then send again.",
            "If a weaker promise is acceptable for now, send without `--strict`: the receipt then says DEGRADED and what
            the write does survive.",
            "`pacsvault plan` shows what the profiles can keep with something away.",
        ],
        not_to_do: &[
            "Do not delete the sender's copy.",
            "Do not define a profile with a weaker floor just to make the message disappear.",
        ],
    },
    Code {
        name: "PV-UNKNOWN-OUTCOME",
        title: "it may or may not be stored",
        told: &[Fault(Unknown)],
        said_by: "coordinator, consensus, client, command line (exit code 3)",
        meaning: "Some try of the request may have been carried out, and none was acknowledged within the deadline (30 s
            per attempt). The cluster's log knows the truth, but no answer has reached you.",
        effect: "The content is either stored whole, at the promised strength, or not visible at all. Nothing is half
            visible.",
        to_do: &[
            "Run the same command again. If the content was stored and is still the newest version of its key, you get
            that version's receipt. Otherwise yours becomes a new version on top: when somebody has stored other content
            under the key since, or when the stored version is less protected by now, for example because a volume was
            lost. Nothing stored before is lost by it.",
            "Deleting again is safe too.",
        ],
        not_to_do: &["Do not report it as stored. Do not report it as failed either, and do not delete the sender's
            copy."],
    },
    Code {
        name: "PV-UNREADABLE",
        title: "too few shards of a stripe can be read now",
        told: &[Fault(Retry)],
        said_by: "coordinator",
        meaning: "Fewer than `k` shards of a stripe could be read and proven. The message lists what each asked shard
            answered.",
        effect: "The study cannot be read now. It is not lost as long as the missing shards are only away: on nodes that
            are down or disks that are not mounted.",
        to_do: &[
            "`pacsvault status`: bring back nodes and disks, then read again.",
            "`pacsvault verify KEY` tells shard by shard what is away, missing and damaged.",
            "If shards are damaged or their disks destroyed: keep every remaining disk of the placement untouched and
            running, compare with the receipt's promise, and report it.",
        ],
        not_to_do: &[
            "Do not format, replace or fence any volume of the placement before enough others answer.",
            "Do not delete the object.",
        ],
    },
    Code {
        name: "PV-UPLOAD-SILENT",
        title: "an upload stood still",
        told: &[Fault(Retry)],
        said_by: "node that takes an upload, coordinator",
        meaning: "No byte of a running upload arrived for 60 s, and the node gave it up. While others wait for the
            memory that an upload holds, 5 s of silence are enough, and so is less than 2 Mbit/s.",
        effect: NOT_STORED,
        to_do: &["Send again. If the source is slow, buffer it first."],
        not_to_do: &[],
    },
    Code {
        name: "PV-WINDOW-CLOSED",
        title: "the attempt is too old to be sealed",
        told: &[Fault(Reject)],
        said_by: "catalog at sealing",
        meaning: "More than 24 hours of the cluster's time lie between the start of the attempt and its seal. Shards of
            attempts that old may have been deleted as orphans, so it can never be sealed.",
        effect: NOT_STORED,
        to_do: &[
            "Send again as a new attempt (any new `pacsvault put` is one).",
            "If the upload did not take that long, compare clocks: of the coordinator (gateway or client) and of the
            nodes.",
        ],
        not_to_do: &["Do not set clocks back to get a write in: the cluster's time never goes back."],
    },
    Code {
        name: "PV-WRONG-RECEIPT",
        title: "a node acknowledged with a receipt that does not fit",
        told: &[Fault(Unknown)],
        said_by: "client that writes through a node",
        meaning: "The receipt cannot be proven against the cluster's CA, or speaks of another key, size or content than
            was sent.",
        effect: "Unknown: the write is not acknowledged by anything that you can trust.",
        to_do: &[
            "Send again; it goes to another node.",
            "Check the certificate and clock of the node named; report it if both are right.",
        ],
        not_to_do: &["Do not keep that receipt as proof of anything."],
    },
    Code {
        name: "PV-WRONG-SHARD",
        title: "a volume confirmed another shard than was sent",
        told: &[Fault(Corrupt)],
        said_by: "coordinator",
        meaning: "The answer to the write of a shard names another shard, volume or digest. The shard does not count.",
        effect: "None: it is placed elsewhere.",
        to_do: &["Report it: it is a defect of the node named, or of something between."],
        not_to_do: &[],
    },
];
