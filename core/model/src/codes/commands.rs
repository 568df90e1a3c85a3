//! What only the command line says: of its arguments, of local files, and of what a whole command has done.

use super::{
    Class::Reject,
    Code,
    Told::{Exit, Fault},
    UNTOUCHED,
};

pub(super) const CODES: &[Code] = &[
    Code {
        name: "PV-BENCH-ERRORS",
        title: "operations of a benchmark failed",
        told: &[Exit(1)],
        said_by: "`pacsvault bench`",
        meaning: "The first error is shown. The figures count only acknowledged operations.",
        effect: UNTOUCHED,
        to_do: &["See the first error."],
        not_to_do: &["Do not publish the figures."],
    },
    Code {
        name: "PV-CLIENT",
        title: "the client cannot be made",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "An error that has no code of its own.",
        effect: UNTOUCHED,
        to_do: &["Do what the message says; report it if it says nothing."],
        not_to_do: &[],
    },
    Code {
        name: "PV-CONFIG",
        title: "the client's configuration is incomplete or wrong",
        told: &[Exit(2)],
        said_by: "command line",
        meaning: "A setting is missing everywhere, a file has an unknown key, or an endpoint is not `host:port`.",
        effect: UNTOUCHED,
        to_do: &["See docs/configuration.md, \"The client\"."],
        not_to_do: &[],
    },
    Code {
        name: "PV-DAMAGED",
        title: "verification found damage",
        told: &[Exit(1)],
        said_by: "`pacsvault verify`, `pacsvault scrub --wait`",
        meaning: "Some shards are damaged or lost on their volumes, or some objects cannot be read now. The table says
            where. A shard on a volume that its node no longer has counts as damaged.",
        effect: "Objects listed with what they survive are readable; \"NOTHING\" means not readable now.",
        to_do: &[
            "Wait: a node that finds a damaged shard of its own reports it, and it is rebuilt. `pacsvault repair status`
            shows that. Then verify again.",
            "Look at disks that are named often. See PV-SHARD-CORRUPT and docs/operations.md, \"A disk died\".",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-FILE",
        title: "a local file refused",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "A file or folder of this machine cannot be read, written or listed. When it is the receipt that cannot
            be kept, the content is stored.",
        effect: "Those already printed as stored are stored.",
        to_do: &[
            "Check permissions, free space and the path.",
            "If a receipt is lost: `pacsvault receipt fetch KEY --out FILE` gives another.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-GET-INCOMPLETE",
        title: "some files were not read",
        told: &[Exit(1)],
        said_by: "`pacsvault get`",
        meaning: "The lines above name each object and its own code.",
        effect: UNTOUCHED,
        to_do: &["Run it again into the same folder: files appear under their names only when whole."],
        not_to_do: &[],
    },
    Code {
        name: "PV-INTERRUPTED",
        title: "waiting was ended",
        told: &[Exit(1)],
        said_by: "`pacsvault drain --wait`, `pacsvault scrub --wait`",
        meaning: "Ctrl-C ended the waiting. What was begun goes on in the cluster.",
        effect: UNTOUCHED,
        to_do: &[
            "`pacsvault status --watch` or `pacsvault scrub status` shows how far it is.",
            "`pacsvault undrain NODE` stops emptying a node.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-NODE-NOT-EMPTY",
        title: "the node still holds shards",
        told: &[Exit(1)],
        said_by: "`pacsvault remove`",
        meaning: "A node is retired only when no stripe has a shard on its volumes. The message says how many are
            left.",
        effect: UNTOUCHED,
        to_do: &[
            "If it lives: `pacsvault drain NODE --yes --wait`, then remove it.",
            "If it is dead for good: `pacsvault remove NODE --gone --yes --wait` has what it held rebuilt at once, then
            removes it.",
        ],
        not_to_do: &[
            "Do not wipe its disks to make it empty: until the cluster says that it is, they may hold the only copy of a
            shard.",
        ],
    },
    Code {
        name: "PV-NODE-NOT-GONE",
        title: "the node is alive",
        told: &[Exit(1)],
        said_by: "`pacsvault remove --gone`",
        meaning: "A node is given up only when it does not answer and the leader has not heard it for some seconds. This
            one was heard.",
        effect: "None: nothing was fenced.",
        to_do: &[
            "If it is to leave: `pacsvault drain NODE --yes --wait`, then `pacsvault remove NODE --yes`.",
            "If it was switched off a moment ago: wait until `pacsvault status` calls it `suspect` or `down`, then ask
            again.",
        ],
        not_to_do: &[
            "Do not fence its volumes one by one instead: what they hold would have to be rebuilt although it can be
            read.",
        ],
    },
    Code {
        name: "PV-NODES-AWAY",
        title: "some nodes do not answer",
        told: &[Exit(1)],
        said_by: "`pacsvault status`, `pacsvault scrub`",
        meaning: "At least one member did not answer: to `pacsvault status` within 1.5 s. The list says which and
            why.",
        effect: "Writes and reads go on as the contracts allow; new writes may be degraded.",
        to_do: &["Bring the nodes back."],
        not_to_do: &[],
    },
    Code {
        name: "PV-NOT-DICOM",
        title: "not a DICOM image that can be stored",
        told: &[Exit(1)],
        said_by: "`pacsvault put`",
        meaning: "The message says which of these it is: the file is empty or holds null bytes only; it is of another
            kind (a PDF, a ZIP archive, a text); it is cut off or damaged before its pixel data; or it lacks a Study,
            Series or SOP Instance UID. Nothing else keeps an image out: a missing preamble, a private transfer syntax
            or an unreadable name do not.",
        effect: "None. Nothing was stored of this file. The others of the same command are stored.",
        to_do: &[
            "If it is empty, cut off or damaged: copy it again from where it was made, or have the scanner or archive
            send it again.",
            "If it is a ZIP or gzip archive: unpack it first.",
            "To keep it all the same: `pacsvault put FILE --study UID --name NAME`.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-NOT-WHOLE",
        title: "not every shard could be proven, or they survive too little",
        told: &[Exit(1)],
        said_by: "`pacsvault verify`",
        meaning: "No shard was found damaged, but some were not read. Their volumes are away; or they are not stored
            yet, because the write was acknowledged below full strength (degraded), or a shard was lost and repair has
            not come to it. The report names them, and says what each object survives with its proven shards.

            Or every shard was proven, but some lie together on fewer nodes or sites than the promise needs, as after a
            repair with a disk missing.",
        effect: "Objects are readable unless the report says \"NOT READABLE now\". Until the shards are back they
            survive less than their receipts say.",
        to_do: &[
            "If volumes are away: `pacsvault status` shows which nodes and volumes; bring them back and verify again.",
            "If shards are not stored: `pacsvault repair status` shows what is repaired and what holds it back.
            Afterwards `pacsvault receipt fetch KEY` gives a receipt with the stronger promise.",
        ],
        not_to_do: &["Do not take it for damage: fence no volume because of it."],
    },
    Code {
        name: "PV-PUT-INCOMPLETE",
        title: "some files were not stored",
        told: &[Exit(1)],
        said_by: "`pacsvault put`",
        meaning: "The lines above name each file and its own code.",
        effect: "Files with a line of their own are stored. Those that are named with an error are not, or may be if the
            error says so (PV-UNKNOWN-OUTCOME).",
        to_do: &["Do what the line of each file says and run the same command again: what is stored is not sent
            again."],
        not_to_do: &["Do not delete the sources of files without a receipt."],
    },
    Code {
        name: "PV-RECEIPT",
        title: "the receipt proves nothing",
        told: &[Exit(1)],
        said_by: "`pacsvault receipt`",
        meaning: "The file is not a receipt, was altered, was signed by somebody else, or belongs to another cluster
            than the CA.",
        effect: UNTOUCHED,
        to_do: &[
            "Check that `--ca` is the CA of the cluster named in `pacsvault receipt show FILE`.",
            "If the receipt is older than the present CA (docs/operations.md, \"A new CA\"): prove it with the `ca.pem`
            of its time, `--ca OLD`. A file may hold several CAs.",
            "`pacsvault receipt fetch` gives a new one of what is stored.",
        ],
        not_to_do: &["Believe nothing that the file says."],
    },
    Code {
        name: "PV-DEV-CLUSTER",
        title: "the development cluster is not available",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "`pacsvault dev` could not start a development cluster, or one of its subcommands could not reach or control a
            running one. The message gives the cause.",
        effect: "Data that is already stored in the data directory is not affected.",
        to_do: &[
            "If a process failed to start, read its log in the `logs` directory of the data directory.",
            "Check that `pacsvault-node` and `pacsvault-gateway` are in the same directory as `pacsvault`, or on the `PATH`.",
            "If several development clusters are running, select one with `--data-dir`.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-PORT-IN-USE",
        title: "a port is already in use",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "`pacsvault dev` needs 16 consecutive TCP ports on 127.0.0.1, and another process is listening on one of them.",
        effect: "The development cluster was not started.",
        to_do: &[
            "Stop the other process. `ss -ltnp` shows which process is listening on each port.",
            "Alternatively, choose another range of ports with `--base-port`.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-SYSTEM",
        title: "this machine refused",
        told: &[Exit(1)],
        said_by: "command line",
        meaning: "The operating system refused threads, or a worker ended unexpectedly.",
        effect: UNTOUCHED,
        to_do: &["See the limits of processes (`ulimit -u`) and of memory."],
        not_to_do: &[],
    },
    Code {
        name: "PV-USAGE",
        title: "asked wrongly",
        told: &[Exit(2), Fault(Reject)],
        said_by: "command line; a node's console, with class Reject",
        meaning: "Arguments contradict each other, or a safety flag is missing (`--yes`).",
        effect: UNTOUCHED,
        to_do: &["`pacsvault COMMAND --help` shows examples."],
        not_to_do: &[],
    },
    Code {
        name: "PV-WARNINGS",
        title: "a node asks for somebody to act",
        told: &[Exit(1)],
        said_by: "`pacsvault status`",
        meaning: "All nodes answer and one leads, and at least one of them tells a warning. Each stands under TO DO with
            its own code, what is wrong, and what to do. The same warnings are in `pacsvault status --json`
            (`warnings`), in the log of the node that tells them, and in its metrics: `pacsvault_warning{code=\"…\"}` is
            1.",
        effect: "None yet: a warning tells of what will hurt when nobody acts. The page of its code says how.",
        to_do: &["Do what stands below each warning. It goes by itself when its cause is gone."],
        not_to_do: &[],
    },
    Code {
        name: "PV-WOULD-BE-UNREADABLE",
        title: "losing this would make content unreadable",
        told: &[Exit(1)],
        said_by: "`pacsvault what-if`, `pacsvault remove --gone`",
        meaning: "If everything named were lost now, the content counted could not be read until some of it returns.
            Nothing was lost: it was a question. `pacsvault remove --gone` refuses then, because what cannot be read
            cannot be rebuilt.",
        effect: UNTOUCHED,
        to_do: &[
            "This is expected when more is named than a profile's contract covers: `pacsvault plan` shows what each
            survives.",
            "If it is not expected: `pacsvault status` shows content below its contract, and what holds repair back.",
            "For `pacsvault remove --gone`: bring back first whatever else is away.",
        ],
        not_to_do: &[],
    },
];
