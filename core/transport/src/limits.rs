//! Bounds of the transport, each with its arithmetic. Both sides of a connection use the same numbers.

use std::time::Duration;

/// HTTP/2 window of one stream: a whole shard of the usual profiles (4 MiB at k = 4) twice over, so that one transfer
/// over 1 Gbit/s × 60 ms (7.5 MB) never waits for a window update.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// HTTP/2 window of one connection: eight streams at full speed; 10 Gbit/s × 50 ms (62 MB).
pub const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// HTTP/2 window of one connection for what a node answers: the largest there is. A client that lets downloads wait keeps
/// their windows; 255 of them do not stop what else comes over their connection.
pub const REPLIES_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// Largest HTTP/2 frame: the longest shard of the usual profiles in one piece, which is then handed on without a copy. It delays a
/// neighbour on its connection by 34 ms at 1 Gbit/s, as a full send buffer of the kernel does. A probe waits behind it,
/// too: a connection needs 8.4 Mbit/s for such a frame to pass within [`KEEPALIVE_TIMEOUT`].
pub const FRAME_BYTES: u32 = 4 << 20;
/// Unsent bytes beyond which a stream is not asked for more.
pub const SEND_BUFFER_BYTES: usize = 2 << 20;
/// Plaintext that TLS may hold before it is written. It is copied, encrypted and sent while it is in the second-level cache.
pub const TLS_BUFFER_BYTES: usize = 256 << 10;
/// Bytes asked of the kernel at once. TLS by itself asks for 4 KiB.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// Bytes of request headers. Ours need 200; error details come in replies.
pub const HEADER_LIST_BYTES: u32 = 16 << 10;

/// Connections of a target for shards: two, so that two cores can encrypt; more only add handshakes.
pub const BULK_CONNECTIONS: usize = 2;
/// Targets with open connections; a cluster has tens of nodes. Beyond it, all are closed and dialled again.
pub const TARGETS_MAX: usize = 1_024;
/// TCP and TLS together, for each address of the target: more than 3 round trips of 160 ms mean that it is not there.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After so long without success the next address of a name is tried too (RFC 8305).
pub const ADDRESS_DELAY: Duration = Duration::from_millis(250);
/// Addresses of a name that are tried: all within three seconds.
pub const ADDRESSES_MAX: usize = 8;
/// Looking up a name: two silent name servers of 5 s each, and one that answers.
pub const RESOLVE_TIMEOUT: Duration = Duration::from_secs(12);
/// How often a client probes an otherwise silent connection: its next call is not to meet a dead one.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a server does: a client that is gone costs it some memory. With both at 5 s, probes were half of what idle nodes did.
pub const KEEPALIVE_INTERVAL_SERVER: Duration = Duration::from_secs(60);
/// After this long without an answer to a probe the connection is given up.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);

/// Open connections of a server. Each has 64 KiB of TLS and HTTP/2 state, and while it is busy its buffers and one frame besides.
pub const CONNECTIONS_MAX: usize = 4_096;
/// Most open connections of one certificate: a hundred processes that share it, with four each. Fewer where fewer are left.
pub const PEER_CONNECTIONS_MAX: usize = 512;
/// A connection without a new call for this long, or up to twice as long, is closed in order.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Handshakes at once: 2 500 silent connections a second leave each newcomer 100 ms.
pub const HANDSHAKES_MAX: usize = 256;
/// A peer that has not finished its handshake by then is dropped.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Concurrent calls of one connection.
pub const STREAMS_MAX: u32 = 2_048;
/// Bytes of unary requests being received or handled and of replies being sent by one server, in KiB, for each
/// [`Lane`](pacsvault_ports::peer::Lane): 512 MiB in all. Above it requests are refused early instead of the node running out of
/// memory, and no shard takes the room of a vote.
pub const CONSENSUS_KIB_MAX: usize = 64 << 10;
/// As [`CONSENSUS_KIB_MAX`].
pub const CONTROL_KIB_MAX: usize = 64 << 10;
/// As [`CONSENSUS_KIB_MAX`].
pub const BULK_KIB_MAX: usize = 384 << 10;
/// A unary request must have arrived by then: a shard of 16 MiB at 4 Mbit/s.
pub const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// A reply with bytes must have been read by then, or its connection is closed.
pub const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest a unary call may take when its caller names no deadline.
pub const CALL_DEADLINE: Duration = Duration::from_secs(120);
/// An upload without a byte for this long is abandoned.
pub const UPLOAD_SILENCE: Duration = Duration::from_secs(60);
/// How long calls in progress may take to end after shutdown was asked for.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
