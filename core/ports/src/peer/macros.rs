//! The macro that generates code from the RPC declarations in `rpc.rs`.

/// Generates `Method`, `Request`, `Reply`, their codecs, the `Call` implementations, and a pattern
/// for the requests of each component.
///
/// The first rule parses the three sections of the declaration. It passes their entries to the
/// `@requests` and `@methods` rules, which generate the code that is common to all sections.
macro_rules! declare_rpcs {
    (
        node_without_arguments {$(
            $(#[$unit_doc:meta])*
            $unit:ident = $unit_path:literal { request: $call:ident as $empty:ty, $($unit_fields:tt)* }
        )*}
        node {$(
            $(#[$node_doc:meta])*
            $node:ident = $node_path:literal { request: $node_request:ty as $node_codec:ty, $($node_fields:tt)* }
        )*}
        governance {$(
            $(#[$governance_doc:meta])*
            $governance:ident = $governance_path:literal {
                request: $governance_request:ty as $governance_codec:ty, $($governance_fields:tt)*
            }
        )*}
    ) => {
        declare_rpcs! {
            @requests
            units { $($(#[$unit_doc])* $unit($call as $empty))* }
            others {
                $($(#[$node_doc])* $node($node_request as $node_codec))*
                $($(#[$governance_doc])* $governance($governance_request as $governance_codec))*
            }
        }
        declare_rpcs! {
            @methods
            $($unit = $unit_path { call: $call, $($unit_fields)* })*
            $($node = $node_path { call: $node_request, $($node_fields)* })*
            $($governance = $governance_path { call: $governance_request, $($governance_fields)* })*
        }

        /// A pattern that matches the requests that `node/service` handles. It lets
        /// `node/governance` match its own requests exhaustively.
        #[macro_export]
        macro_rules! node_request {
            () => {
                $($crate::peer::Request::$unit |)*
                $($crate::peer::Request::$node(_) |)*
                $crate::peer::Request::Forward { .. }
            };
        }

        /// A pattern that matches the requests that `node/governance` handles. It lets
        /// `node/service` match its own requests exhaustively.
        #[macro_export]
        macro_rules! governance_request {
            () => { $($crate::peer::Request::$governance(_))|* };
        }
    };

    (
        @requests
        units { $($(#[$unit_doc:meta])* $unit:ident($call:ident as $empty:ty))* }
        others { $($(#[$doc:meta])* $name:ident($request:ty as $codec:ty))* }
    ) => {
        /// A request to a node, which responds with the [`Reply`] of the same name.
        #[derive(Debug, Clone)]
        pub enum Request {
            $($(#[$unit_doc])* $unit,)*
            $($(#[$doc])* $name($request),)*
            /// Forwards a request to a node that the caller cannot reach, and returns that node's
            /// reply. Only [`Request::Status`], [`Request::StartScrub`] and
            /// [`Request::VerifyShards`] can be forwarded.
            Forward {
                /// The node that must handle the request.
                node: NodeName,
                /// The request to forward.
                request: Box<Request>,
            },
        }

        impl Request {
            /// Returns the method of the request. For a forwarded request, this is the method of
            /// the inner request.
            pub fn method(&self) -> Method {
                match self {
                    $(Self::$unit => Method::$unit,)*
                    $(Self::$name(_) => Method::$name,)*
                    Self::Forward { request, .. } => request.method(),
                }
            }

            /// Encodes the request message. Returns `None` for [`Request::Forward`], which has no
            /// message of its own.
            pub fn encode<E: Encoded>(&self) -> Option<E> {
                match self {
                    $(Self::$unit => Some(E::from_message(&<$empty>::default(), Bytes::new())),)*
                    $(Self::$name(request) => Some(<$codec as Codec<$request>>::encode(request)),)*
                    Self::Forward { .. } => None,
                }
            }

            /// Decodes and validates a request message that `caller` sent.
            ///
            /// # Errors
            /// Returns the first invalid field.
            pub fn decode(method: Method, caller: &Principal, bytes: impl Buf) -> Parsed<Self> {
                match method {
                    $(Method::$unit => Ok(Self::$unit),)*
                    $(Method::$name => <$codec as Codec<$request>>::decode_request(caller, bytes).map(Self::$name),)*
                }
            }
        }

        $(
            #[doc = concat!("The [`Call`] for [`Request::", stringify!($unit), "`].")]
            #[derive(Debug, Clone, Copy)]
            pub struct $call;

            impl From<$call> for Request {
                fn from(_: $call) -> Self {
                    Self::$unit
                }
            }
        )*
        $(
            impl From<$request> for Request {
                fn from(request: $request) -> Self {
                    Self::$name(request)
                }
            }
        )*
    };

    (
        @methods
        $($name:ident = $path:literal {
            call: $call:ty,
            reply: $reply:ty as $codec:ty,
            roles: $roles:expr, permission: $permission:expr, check: $check:ident,
            effect: $effect:ident, policy: $policy:ident, actor: $actor:ident, lane: $lane:ident,
        })*
    ) => {
        /// Identifies an RPC.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Method {
            $($name,)*
        }

        impl Method {
            /// All methods, in the order of their declaration.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the declared properties of the method.
            pub fn spec(self) -> &'static Spec {
                match self {
                    $(Self::$name => &const {
                        Spec {
                            path: $path,
                            roles: $roles,
                            authorization: Authorization {
                                permission: $permission,
                                check: Check::$check,
                                policy: PolicyFreshness::$policy,
                                actor: ActorUse::$actor,
                            },
                            effect: Effect::$effect,
                            lane: Lane::$lane,
                        }
                    },)*
                }
            }
        }

        /// A node's reply to the [`Request`] of the same name.
        #[derive(Debug, Clone)]
        pub enum Reply {
            $($name($reply),)*
            /// The reply of an isolated node, which may be out of date. Only a caller that allows
            /// stale responses receives it.
            Stale {
                /// The time of the node's last contact with a leader.
                since: WallMillis,
                reply: Box<Reply>,
            },
        }

        impl Reply {
            /// Encodes the response message.
            pub fn encode<E: Encoded>(&self) -> E {
                match self {
                    $(Self::$name(reply) => <$codec as Codec<$reply>>::encode(reply),)*
                    Self::Stale { reply, .. } => reply.encode(),
                }
            }

            /// Decodes and validates a response message.
            ///
            /// # Errors
            /// Returns the first invalid field.
            pub fn decode(method: Method, bytes: impl Buf) -> Parsed<Self> {
                match method {
                    $(Method::$name => <$codec as Codec<$reply>>::decode(bytes).map(Self::$name),)*
                }
            }
        }

        $(
            impl Call for $call {
                type Reply = $reply;

                fn request(self) -> Request {
                    self.into()
                }

                fn reply(reply: Reply) -> Option<$reply> {
                    match reply {
                        Reply::$name(reply) => Some(reply),
                        Reply::Stale { reply, .. } => <Self as Call>::reply(*reply),
                        _ => None,
                    }
                }
            }
        )*
    };
}

pub(super) use declare_rpcs;
