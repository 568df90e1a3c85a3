//! The limits of the transport and the reasoning behind them. Both ends of a connection use the
//! same values.

use std::time::Duration;

/// The HTTP/2 window of one stream. It is twice the largest shard of the usual profiles (4 MiB with
/// four data shards), so a transfer at 1 Gbit/s with a 60 ms round trip (7.5 MB in flight) never
/// waits for a window update.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;
/// The HTTP/2 connection window for requests. It allows eight streams at full speed, or 10 Gbit/s
/// with a 50 ms round trip (62 MB in flight).
pub const REQUEST_WINDOW_BYTES: u32 = 64 << 20;
/// The HTTP/2 connection window for responses, set to the protocol maximum. Each paused download
/// occupies one stream window, so up to 255 downloads can pause without blocking other responses on
/// the connection.
pub const RESPONSE_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The maximum HTTP/2 frame size. The largest shard of the usual profiles fits in one frame and is
/// then passed on without a copy.
///
/// At 1 Gbit/s, a frame of this size delays other streams on its connection by 34 ms, about as much
/// as a full kernel send buffer does.
pub const FRAME_BYTES: u32 = 4 << 20;
/// The number of unsent bytes above which a stream's body is not polled for more data.
pub const SEND_BUFFER_BYTES: usize = 2 << 20;
/// The amount of unsent data that the kernel buffers for a connection (`TCP_NOTSENT_LOWAT`). It does
/// not limit the data in flight. By default, a blocked write would resume only after megabytes.
pub const UNSENT_BYTES_MAX: u32 = 512 << 10;
/// The amount of plaintext that TLS may buffer. It is small enough to be copied, encrypted and sent
/// while it is in the L2 cache.
pub const TLS_BUFFER_BYTES: usize = 256 << 10;
/// The size of one read from the socket. Without this buffer, TLS reads only 4 KiB at a time.
pub const READ_BUFFER_BYTES: usize = 256 << 10;
/// The maximum size of the metadata that a client sends with a request, as HTTP/2 counts it. It
/// allows a token of 12 KiB and the other headers. A node that forwards a request applies the same
/// limit after it has added its own headers.
pub const METADATA_BYTES_MAX: usize = 20 << 10;
/// The maximum size of the request headers that a server accepts. Larger headers can close the
/// connection, so this exceeds [`METADATA_BYTES_MAX`] by more than the headers that the HTTP/2
/// library adds.
pub const HEADER_LIST_BYTES: u32 = 24 << 10;
/// The length at which each text in an error response is truncated. An error travels in the
/// response headers and can quote the request.
pub const ERROR_TEXT_BYTES_MAX: usize = 8 << 10;
/// The maximum size of the response headers that a client accepts. It allows for an error with one
/// percent-encoded and three Base64-encoded texts of [`ERROR_TEXT_BYTES_MAX`].
pub const RESPONSE_HEADER_LIST_BYTES: u32 = 64 << 10;

/// The number of connections per target for shards. Two connections let two cores encrypt in
/// parallel, and more only add handshakes.
pub const BULK_CONNECTIONS: usize = 2;
/// The largest shard that can use the connection for series. A CT slice has shards of 40 to 130 KiB.
pub const SERIES_MESSAGE_BYTES_MAX: usize = 256 << 10;
/// The longest pause between two such shards. It is the shortest one after which Linux reduces the
/// congestion window (RFC 2861).
pub const SERIES_PAUSE_MAX: Duration = Duration::from_millis(200);
/// The maximum number of targets with open connections. A cluster has tens of nodes. At this limit,
/// the client drops all connections and reconnects on demand.
pub const TARGETS_MAX: usize = 1_024;
/// The timeout for the TCP and TLS handshakes together, for each address of a target. It allows
/// three round trips of 160 ms with a margin.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Replaces [`CONNECT_TIMEOUT`] for connections that carry shards or uploads. They are often opened
/// while other transfers saturate the link, and a failure would leave a site out of a write. The
/// timeout allows for two lost handshake packets.
pub const BULK_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after which the next address of a host name is tried in parallel (the connection
/// attempt delay of RFC 8305).
pub const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of addresses of a host name that are tried. All attempts start within two
/// seconds.
pub const ADDRESSES_MAX: usize = 8;
/// The interval at which a client pings an idle connection, so that a dead connection is detected
/// before the next call uses it.
pub const CLIENT_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which a server pings an idle connection. It can be long because a dead client
/// costs only some memory. When both the client's and the server's intervals were 5 s, pings
/// accounted for half of the work of an idle node.
pub const SERVER_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// A connection is closed if it makes no progress for this long after a ping was due.
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval at which a server reports that a request is still arriving.
pub const PROGRESS_FRAME_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a download that is waiting for shards sends an empty chunk.
pub const DOWNLOAD_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of open connections of a server. Each needs 64 KiB of TLS and HTTP/2 state,
/// plus its buffers and one frame while it is busy.
pub const CONNECTIONS_MAX: usize = 4_096;
/// The maximum number of open connections per certificate key. It allows for
/// 85 processes that share a certificate, with six connections each. The effective limit is lower
/// when the server has few free connections.
pub const PEER_CONNECTIONS_MAX: usize = 512;
/// The maximum number of open connections of a revoked key. A removed node needs a few to leave the
/// Raft group and to learn of its removal.
pub const REVOKED_CONNECTIONS_MAX: usize = 16;
/// The interval at which a server checks whether the certificate of an open connection has expired
/// or has been revoked. Each new call is checked immediately.
pub const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// A connection is closed gracefully after it has had no new call for between one and two times
/// this duration.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum number of concurrent TLS handshakes. Even with 2,500 stalled connections per second,
/// each new connection has 100 ms to finish.
pub const HANDSHAKES_MAX: usize = 256;
/// A connection is dropped if its handshake takes longer than this.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent calls on one connection.
pub const STREAMS_MAX: u32 = 2_048;
/// The maximum number of streams of one connection that the caller has reset before the server has
/// accepted them. Exceeding it closes the connection. A busy server reads many frames at a time, so
/// the limit allows a caller to cancel all of its calls together.
pub const PENDING_RESETS_MAX: usize = STREAMS_MAX as usize;
/// The maximum number of streams of one connection that the server resets because of a protocol
/// error. Exceeding it closes the connection.
pub const ERROR_RESETS_MAX: usize = 1_024;
/// The maximum number of running handlers of one connection. Exceeding it closes the connection.
///
/// A stream stops counting against [`STREAMS_MAX`] as soon as it is reset, but its handler exists
/// until it is next scheduled. Without this limit, a caller could create handlers faster than they
/// end (the HTTP/2 rapid reset attack).
pub const HANDLERS_MAX: usize = 4 * STREAMS_MAX as usize;
/// The maximum number of concurrent `Archive` calls of a server. One key can use three quarters.
pub const ARCHIVE_CALLS_MAX: usize = 512;
/// The maximum number of concurrent health checks and reflection calls of a server. One key can use
/// three quarters.
pub const UNRESTRICTED_CALLS_MAX: usize = 64;
/// The maximum total size of the request of a health check, a reflection call, or an `Archive` call
/// other than an upload.
pub const SMALL_REQUEST_BYTES_MAX: usize = 16 << 10;
/// The memory that a unary call reserves for its handler, in addition to its metadata and messages.
/// It bounds the number of calls that have not announced a message yet.
pub const CALL_OVERHEAD_BYTES: usize = 2 << 10;
/// The memory budget of the consensus lane, in KiB.
///
/// Each [`Lane`](pacsvault_ports::peer::Lane) has a budget for the unary requests that a server is
/// receiving or handling and the responses that it is sending. The bulk and uploads lanes share one
/// budget. The three budgets total 512 MiB. A server rejects requests that exceed the budget
/// instead of running out of memory. Separate budgets ensure that shards cannot crowd out Raft
/// messages.
pub const CONSENSUS_KIB_MAX: usize = 64 << 10;
/// The memory budget of the control lane, in KiB. See [`CONSENSUS_KIB_MAX`].
pub const CONTROL_KIB_MAX: usize = 64 << 10;
/// The memory budget of the bulk lane, in KiB. See [`CONSENSUS_KIB_MAX`].
pub const BULK_KIB_MAX: usize = 384 << 10;
/// The time within which a request of at most [`SMALL_REQUEST_BYTES_MAX`] must arrive completely.
pub const RECEIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The period over which a server measures the throughput of a connection while it receives a unary
/// request or sends a response that carries data.
pub const TRANSFER_WINDOW: Duration = Duration::from_secs(30);
/// The least that such a connection must carry in each [`TRANSFER_WINDOW`], about 35 kbit/s.
/// Otherwise the request fails, or the connection of the response is closed.
pub const TRANSFER_BYTES_MIN: u64 = 128 << 10;
/// The maximum duration of the handler of a unary call. The caller can set a shorter timeout.
pub const CALL_DEADLINE: Duration = Duration::from_secs(120);
/// An upload is abandoned if no message arrives for this long.
pub const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that calls in progress have to finish after a shutdown was requested.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
