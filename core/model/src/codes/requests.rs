//! What is said of connections, roles and requests, whatever is asked.

use super::{
    Class::{Bug, Corrupt, Exhausted, NotFound, Reject, Retry, Unknown},
    Code, REFUSED,
    Told::Fault,
    UNTOUCHED,
};

pub(super) const CODES: &[Code] = &[
    Code {
        name: "PV-BUG",
        title: "a broken invariant",
        told: &[Fault(Bug)],
        said_by: "every part of pacsvault",
        meaning: "The program met a state that must not occur.",
        effect: "Usually none: it refuses rather than guesses.",
        to_do: &["Report it with message, versions and the logs of the minute before."],
        not_to_do: &["Do not work around it by editing data."],
    },
    Code {
        name: "PV-CONNECTION-BROKEN",
        title: "a connection broke under way",
        told: &[Fault(Retry), Fault(Unknown)],
        said_by: "transport",
        meaning: "The connection ended while a request was on it, or the request was reset before its end. An upload
            that is cut off stores nothing. The class is Unknown if the request may have been carried out.",
        effect: "None by itself; the coordinator repeats.",
        to_do: &[
            "Nothing, if it is rare. If it is frequent, look at the network, for a proxy that cuts idle or large HTTP/2
            streams, and for a node that restarts.",
        ],
        not_to_do: &[
            "Do not put a gRPC-terminating proxy in front of nodes: identity comes from the certificate of the
            connection.",
        ],
    },
    Code {
        name: "PV-CONSOLE-CLOSED",
        title: "the console does not answer this request",
        told: &[Fault(Reject)],
        said_by: "a node's operations port, with HTTP status 401 (a token is asked for) or 403 (none is configured)",
        meaning: "Without a token the console answers on the node's own machine only, by the name `localhost` or an
            address of the loopback, and not through a proxy. With a token it asks everybody for it.",
        effect: "None.",
        to_do: &[
            "From the machine itself, or through a tunnel, open `http://localhost:9400`. A tunnel is made by `ssh -L
            9400:127.0.0.1:9400 MACHINE` or `kubectl port-forward POD 9400`.",
            "From elsewhere: give the node a token, see docs/operations.md, \"Console\". Scripts send it as
            `Authorization: Bearer TOKEN`.",
            "A token that is configured and refused by the node itself (unreadable, shorter than 24 characters) is named
            in its log.",
        ],
        not_to_do: &[
            "Do not put a proxy in front that pretends to be this machine: whoever reaches the proxy would see the
            cluster.",
        ],
    },
    Code {
        name: "PV-DEADLINE",
        title: "no answer in time",
        told: &[Fault(Unknown), Fault(Retry)],
        said_by: "transport, node, client",
        meaning: "The call did not end by its deadline. What was to be changed may yet be. The class is Retry when
            nothing was sent, and for questions, which change nothing.",
        effect: "None by itself; every request is safe to repeat.",
        to_do: &["See whether the node's disk or CPU is saturated.", "Repeat."],
        not_to_do: &["Do not treat class Unknown as refused."],
    },
    Code {
        name: "PV-DENIED",
        title: "who asks may not do this",
        told: &[Fault(Reject)],
        said_by: "node",
        meaning: "The policy does not grant it, the subject is revoked, or this kind of certificate may never ask it: see
            docs/access.md.",
        effect: REFUSED,
        to_do: &[
            "`pacsvault access whoami` shows your roles. An operator adds one with `pacsvault access grant`.",
            "If the message names a kind of certificate: `pacsvault pki issue DIR --role ROLE NAME`.",
        ],
        not_to_do: &["Do not hand out node certificates to people or gateways: a node reads every tenant."],
    },
    Code {
        name: "PV-FOREIGN",
        title: "an answer that does not come from pacsvault",
        told: &[
            Fault(Retry),
            Fault(Unknown),
            Fault(Reject),
            Fault(NotFound),
            Fault(Corrupt),
            Fault(Exhausted),
            Fault(Bug),
        ],
        said_by: "transport",
        meaning: "Something answered without the error details that a node sends: a proxy, or another server. A code
            that is too long gives this one, too. The class follows from the gRPC status; it is Unknown where that may
            have been said after the request was carried out.",
        effect: "None by itself.",
        to_do: &["See what listens at that address."],
        not_to_do: &[],
    },
    Code {
        name: "PV-INVALID",
        title: "a field of the request is malformed",
        told: &[Fault(Reject)],
        said_by: "node",
        meaning: "A message or field breaks its rules. The field is named, also in `google.rpc.BadRequest`. Typical are
            a UID that breaks PS3.5 §9.1, and an upload without a header.",
        effect: REFUSED,
        to_do: &["Correct the field."],
        not_to_do: &["Do not retry unchanged."],
    },
    Code {
        name: "PV-MESSAGE-TOO-LARGE",
        title: "a message is above the limit",
        told: &[Fault(Reject)],
        said_by: "transport",
        meaning: "One gRPC message is larger than 17 MiB.",
        effect: REFUSED,
        to_do: &["Send content in pieces of 128–256 KiB."],
        not_to_do: &[],
    },
    Code {
        name: "PV-NO-METHOD",
        title: "the node has no such method",
        told: &[Fault(Reject)],
        said_by: "node",
        meaning: "The path is unknown: a wrong service name, or a client that is newer than the node.",
        effect: REFUSED,
        to_do: &["Check the name with `grpcurl … list`. Upgrade nodes before clients."],
        not_to_do: &[],
    },
    Code {
        name: "PV-NO-NODE",
        title: "no node of the cluster is known",
        told: &[Fault(Retry)],
        said_by: "coordinator, client",
        meaning: "No endpoint is configured, or none was usable.",
        effect: UNTOUCHED,
        to_do: &["Give `--endpoints HOST:PORT,…`, `PACSVAULT_ENDPOINTS`, or `endpoints` in the client's file."],
        not_to_do: &[],
    },
    Code {
        name: "PV-NO-SEARCH",
        title: "no node keeps a search database",
        told: &[Fault(Retry)],
        said_by: "node",
        meaning: "Studies are found by their attributes in a database that a node keeps if it has keys. The nodes that were
            asked have none, or `[search] enabled = false`.",
        effect: "Nobody finds studies by name, number or date. What is stored can be listed and read.",
        to_do: &["Give some nodes of each site the cluster's `keyring.toml`. They make their database within a minute or two."],
        not_to_do: &[],
    },
    Code {
        name: "PV-OVERLOAD",
        title: "the node has too much to do",
        told: &[Fault(Exhausted)],
        said_by: "node, client",
        meaning: "One of three limits was met.

            Requests: 384 MiB of shards (64 MiB of other requests) are being received, handled or sent. More are refused
            at once rather than queued.

            Memory: a transfer waited 10 s for memory that others use before it could begin. One that has begun waits
            for its turn. Clients that pause do not cause this: what they hold back is taken from them.

            Connections: this certificate has as many to the node as are left. Every process has about four.",
        effect: REFUSED,
        to_do: &[
            "Nothing at first: `pacsvault` turns to another node by itself.",
            "If it lasts, send with fewer concurrent transfers (`--jobs`), name more endpoints, and see which disk is
            slow.",
            "If `pacsvault_connections_refused_total` grows, allow the node more open files, or run fewer processes at
            once.",
        ],
        not_to_do: &["Do not retry without pause."],
    },
    Code {
        name: "PV-SEARCH-FAILED",
        title: "a search failed",
        told: &[Fault(Retry)],
        said_by: "node",
        meaning: "The node's search database could not be read, or the search took longer than 20 s. A damaged database is made anew
            from the catalog when it is opened next.",
        effect: UNTOUCHED,
        to_do: &[
            "Ask again: other nodes have databases of their own.",
            "Ask for something that fewer studies have, such as a date.",
            "If it is always the same node, see whether its disk is full.",
        ],
        not_to_do: &[],
    },
    Code {
        name: "PV-STOPPING",
        title: "the process is stopping",
        told: &[Fault(Retry), Fault(Unknown)],
        said_by: "node, coordinator",
        meaning: "The process was told to stop (SIGTERM). The class is Unknown if a change may have been sent.",
        effect: UNTOUCHED,
        to_do: &["Repeat elsewhere; clients do."],
        not_to_do: &[],
    },
    Code {
        name: "PV-TRUST",
        title: "certificates do not fit",
        told: &[Fault(Retry), Fault(Reject)],
        said_by: "transport, command line, node at its start",
        meaning: "A certificate is of another cluster or CA, of the wrong role or name, expired, not yet valid, or its
            key does not belong to it. The message says which, and on which side.",
        effect: "None. A stranger is kept out.",
        to_do: &[
            "Use `ca.pem`, certificate and key from one `pacsvault pki` (or your own CA with the same URIs).",
            "Check clocks when it says expired or not yet valid; development certificates are backdated by 7 days.",
        ],
        not_to_do: &["Do not copy `ca.key` to nodes or gateways to \"fix\" it."],
    },
    Code {
        name: "PV-UNAVAILABLE",
        title: "no node answered in time",
        told: &[Fault(Retry)],
        said_by: "coordinator, client, leader",
        meaning: "No node could answer within 30 s, and surely nothing was done. Or no node could tell the layout.",
        effect: "None. Reads and writes wait for nodes, or for a majority of voters.",
        to_do: &[
            "`pacsvault status`; start what is away; check `--endpoints` and the network.",
            "If nodes are up and nobody leads, see PV-NO-LEADER.",
        ],
        not_to_do: &["Do not make a new cluster over the old data directories."],
    },
    Code {
        name: "PV-UNREACHABLE",
        title: "a node cannot be reached",
        told: &[Fault(Retry)],
        said_by: "transport",
        meaning: "No connection: refused, no route, or no TCP and TLS handshake within 1 s. Nothing was sent.",
        effect: "None by itself; writes and reads go around the node.",
        to_do: &["See whether the process runs, and whether its `listen` and `advertise` addresses and the firewall
            fit."],
        not_to_do: &[],
    },
    Code {
        name: "PV-UNSUPPORTED",
        title: "the node does not know that request",
        told: &[Fault(Reject)],
        said_by: "node",
        meaning: "The request is of a newer version than the node.",
        effect: REFUSED,
        to_do: &["Upgrade the node."],
        not_to_do: &[],
    },
];
