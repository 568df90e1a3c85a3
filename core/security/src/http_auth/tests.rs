use tempfile::TempDir;

use super::{
    sessions::{ABSOLUTE_TIMEOUT_MS, IDLE_TIMEOUT_MS},
    throttle::WINDOW_MS,
    verification::REJECTED_TOKENS_MAX,
    *,
};
use crate::http_request::tests::headers;

const NOW: WallMillis = WallMillis(1_800_000_000_000);
const TOKEN: &str = "a0b1c2d3e4f5a0b1c2d3e4f5";
const LOCAL: &str = "127.0.0.1:5000";
const REMOTE: &str = "10.0.0.7:5000";

struct Server {
    authenticator: HttpAuthenticator,
    dir: TempDir,
}

impl Server {
    fn new(configure: impl FnOnce(&mut AccessSettings, PathBuf)) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        fs::write(&path, format!("{TOKEN}\n")).expect("write the token file");
        let mut settings = AccessSettings::default();
        configure(&mut settings, path);
        let authenticator = HttpAuthenticator::new(Interface::Web, settings, Some(&[7; 32]))
            .expect("valid settings");
        Self { authenticator, dir }
    }

    fn with_token() -> Self {
        Self::new(|settings, path| settings.token_file = Some(path))
    }

    fn replace_token(&self, token: &str) {
        fs::write(self.dir.path().join("token"), token).expect("write the token file");
    }

    fn request(&self, remote: &str, pairs: &[(&'static str, &str)]) -> WebRequest {
        let remote = remote.parse().expect("an address");
        self.authenticator
            .parse(remote, false, Version::HTTP_11, &headers(pairs))
            .expect("valid headers")
    }

    /// Returns the subject of an admitted request, or the status of a denied one.
    fn subject(&self, request: &WebRequest, now: WallMillis) -> String {
        match self.authenticator.authenticate(request, now) {
            Ok(actor) => actor.client,
            Err(error) => error.status().as_str().to_owned(),
        }
    }

    /// Signs in, and returns a request that has the cookie of the new session.
    fn sign_in(&self, request: &WebRequest) -> WebRequest {
        let redirect = self.authenticator.sign_in(request, TOKEN, NOW);
        self.with_cookies(&redirect.expect("the token is correct").cookies)
    }

    fn with_cookies(&self, set_cookies: &[String]) -> WebRequest {
        let pairs = set_cookies.iter().filter_map(|line| line.split(';').next());
        self.request(REMOTE, &[("cookie", &Vec::from_iter(pairs).join("; "))])
    }

    fn session(&self) -> WebRequest {
        self.sign_in(&self.request(REMOTE, &[]))
    }
}

fn after(elapsed_ms: u64) -> WallMillis {
    WallMillis(NOW.0 + elapsed_ms)
}

/// A reverse proxy on the same host forwards remote clients without adding any header.
#[test]
fn loopback_address_grants_no_access() {
    for server in [Server::new(|_, _| {}), Server::with_token()] {
        let request = server.request(LOCAL, &[("host", "127.0.0.1:8042")]);
        assert_eq!(server.subject(&request, NOW), "401");
    }
}

/// A web page resolves its own host name to 127.0.0.1 to read from a local server (DNS rebinding).
#[test]
fn anonymous_access_is_limited_to_direct_requests_for_localhost() {
    let server = Server::new(|settings, _| settings.allow_anonymous = true);
    let subject = |remote, pairs: &[(&'static str, &str)]| {
        server.subject(&server.request(remote, pairs), NOW)
    };
    for host in ["127.0.0.1:8042", "LOCALHOST", "[::1]:8042", "127.9.9.9"] {
        assert_eq!(subject(LOCAL, &[("host", host)]), "web/anonymous", "{host}");
    }
    for host in [
        "attacker.example:8042",
        "127.0.0.1.attacker.example",
        "localhost.attacker.example:8042",
        "10.0.0.1:8042",
    ] {
        assert_eq!(subject(LOCAL, &[("host", host)]), "401", "{host}");
    }
    let localhost = ("host", "localhost");
    assert_eq!(subject(LOCAL, &[]), "401");
    assert_eq!(subject(REMOTE, &[localhost]), "401");
    assert_eq!(subject(LOCAL, &[localhost, ("via", "proxy")]), "401");
    assert_eq!(
        subject(LOCAL, &[localhost, ("authorization", "Bearer wrong")]),
        "401"
    );
    let remote = LOCAL.parse().expect("an address");
    let request = server
        .authenticator
        .parse(remote, false, Version::HTTP_10, &headers(&[localhost]))
        .expect("valid headers");
    assert_eq!(server.subject(&request, NOW), "401");
}

#[test]
fn anonymous_access_conflicts_with_remote_access() {
    let anonymous = AccessSettings {
        allow_anonymous: true,
        ..AccessSettings::default()
    };
    let is_valid = |settings: &AccessSettings, listen: &str| {
        let listen = listen.parse().expect("an address");
        settings.check_anonymous_access(Some(listen)).is_ok()
    };
    assert!(is_valid(&anonymous, LOCAL));
    assert!(!is_valid(&anonymous, "0.0.0.0:8042"));
    let proxied = AccessSettings {
        trusted_proxies: Networks::parse(&["127.0.0.1"]).expect("an address"),
        ..anonymous.clone()
    };
    assert!(!is_valid(&proxied, LOCAL));
    let with_token = AccessSettings {
        token_file: Some("token".into()),
        ..anonymous
    };
    assert!(!is_valid(&with_token, LOCAL));
}

#[test]
fn wrong_bearer_token_is_not_rescued_by_a_session() {
    let server = Server::with_token();
    let mut request = server.session();
    assert_eq!(server.subject(&request, NOW), "web/token");
    request.bearer_token = Some(format!("{TOKEN}0"));
    assert_eq!(server.subject(&request, NOW), "401");
}

/// An attacker who copied a session cookie uses it after the user has signed out.
#[test]
fn sign_out_invalidates_the_session() {
    let server = Server::with_token();
    let session = server.session();
    let other_session = server.session();
    let cookies = server.authenticator.sign_out(&session).cookies;
    assert!(cookies.iter().all(|cookie| cookie.ends_with("Max-Age=0")));
    assert_eq!(server.subject(&session, NOW), "401");
    assert_eq!(server.subject(&other_session, NOW), "web/token");
}

/// An attacker plants a known session ID in the user's browser before the sign-in.
#[test]
fn sign_in_replaces_the_session_id() {
    let server = Server::with_token();
    let planted = server.session();
    let session = server.sign_in(&planted);
    assert_eq!(server.subject(&planted, NOW), "401");
    let elsewhere = Server::with_token().authenticator;
    assert_eq!(
        elsewhere.session_digest(&planted, NOW),
        server.authenticator.session_digest(&session, NOW),
        "a sign-out must also end the replaced session at other gateways"
    );
    assert_eq!(server.subject(&session, NOW), "web/token");
}

#[test]
fn idle_session_expires() {
    let server = Server::with_token();
    assert_eq!(
        server.subject(&server.session(), after(IDLE_TIMEOUT_MS)),
        "401"
    );
}

#[test]
fn active_session_expires_after_the_absolute_timeout() {
    let server = Server::with_token();
    let mut session = server.session();
    for now in (0..ABSOLUTE_TIMEOUT_MS).step_by(600_000).map(after) {
        assert_eq!(server.subject(&session, now), "web/token");
        if let Some(cookie) = server.authenticator.record_activity(&session, now) {
            session.activity = server.with_cookies(&[cookie]).activity;
        }
    }
    assert_eq!(server.subject(&session, after(ABSOLUTE_TIMEOUT_MS)), "401");
}

#[test]
fn session_with_the_largest_token_resumes_only_with_the_same_key() {
    let server = Server::with_token();
    let id_token = format!("ey.a.{}", "a".repeat(ID_TOKEN_BYTES_MAX - 5));
    let credential = SessionCredential::User(Tokens {
        id_token: id_token.clone(),
        refresh_token: Some("r".repeat(2_000)),
    });
    let cookies = server
        .authenticator
        .start_session(&server.request(REMOTE, &[]), credential, NOW);
    let cookies = cookies.expect("the tokens fit");
    assert!(cookies.iter().all(|cookie| cookie.len() <= 4_096));
    let session = server.with_cookies(&cookies);
    let resumed = Server::with_token()
        .authenticator
        .authenticate(&session, NOW);
    assert!(resumed.is_ok_and(|actor| actor.token == id_token));
    let stranger = HttpAuthenticator::new(Interface::Web, AccessSettings::default(), None);
    assert!(
        stranger
            .expect("valid settings")
            .authenticate(&session, NOW)
            .is_err()
    );
}

#[test]
fn activity_of_another_session_does_not_extend_a_session() {
    let server = Server::with_token();
    let mut session = server.session();
    session.activity = server.session().activity;
    assert_eq!(server.subject(&session, NOW), "401");
}

#[test]
fn new_token_ends_existing_sessions() {
    let server = Server::with_token();
    let session = server.session();
    server.replace_token(&TOKEN.replace('a', "f"));
    assert_eq!(server.subject(&session, NOW), "401");
}

#[test]
fn session_cookie_is_restricted_to_https_and_the_host() {
    let server = Server::new(|settings, path| {
        settings.token_file = Some(path);
        settings.trusted_proxies = Networks::parse(&["127.0.0.1"]).expect("an address");
    });
    let request = server.request(LOCAL, &[("x-forwarded-proto", "https")]);
    let redirect = server.authenticator.sign_in(&request, TOKEN, NOW);
    let cookies = redirect.expect("the token is correct").cookies;
    let (pair, attributes) = cookies[0].split_once("; ").expect("attributes");
    assert!(pair.starts_with("__Host-") && !pair.contains(TOKEN));
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Strict; Secure");
}

/// An attacker guesses the shared token, with the sign-in form or as a bearer token.
#[test]
fn guessing_the_token_is_throttled() {
    let server = Server::with_token();
    let present = |remote, token: &str, now| {
        let authorization = format!("Bearer {token}");
        let request = server.request(remote, &[("authorization", &authorization)]);
        server.subject(&request, now)
    };
    for _ in 0..2 * WRONG_TOKENS_MAX {
        assert_eq!(present(REMOTE, "outdated", NOW), "401");
    }
    for guess in 1..WRONG_TOKENS_MAX {
        assert_eq!(present(REMOTE, &guess.to_string(), NOW), "401");
    }
    assert_eq!(present(REMOTE, TOKEN, NOW), "429");
    let form = server.request(REMOTE, &[]);
    assert!(matches!(
        server.authenticator.sign_in(&form, TOKEN, NOW),
        Err(HttpAuthError::Throttled)
    ));
    assert_eq!(present("10.0.0.8:5000", TOKEN, NOW), "web/token");
    assert_eq!(present(REMOTE, TOKEN, after(WINDOW_MS)), "web/token");
}

#[test]
fn cross_origin_request_is_detected_without_fetch_metadata() {
    let server = Server::with_token();
    let is_cross_origin = |header| {
        let request = server.request(REMOTE, &[("host", "gateway:8042"), header]);
        request.is_cross_origin
    };
    assert!(!is_cross_origin(("origin", "http://gateway:8042")));
    assert!(!is_cross_origin(("sec-fetch-site", "same-origin")));
    assert!(is_cross_origin(("origin", "http://gateway:8043")));
    assert!(is_cross_origin(("origin", "null")));
    assert!(is_cross_origin(("sec-fetch-site", "same-site")));
}

#[test]
fn denial_does_not_reveal_the_token_file() {
    let server = Server::with_token();
    let session = server.session();
    server.replace_token("short");
    let error = server
        .authenticator
        .authenticate(&session, NOW)
        .expect_err("the token file is invalid");
    let directory = server.dir.path().display().to_string();
    assert!(!error.to_string().contains(&directory));
    assert!(
        matches!(error, HttpAuthError::TokenFile(cause) if cause.to_string().contains(&directory))
    );
}

/// A client sends a value that would exceed the header limit of a shared node connection.
#[test]
fn oversized_values_are_not_forwarded() {
    let server = Server::with_token();
    let is_forwarded = |pairs: &[(&'static str, &str)]| {
        let remote = REMOTE.parse().expect("an address");
        let authenticator = &server.authenticator;
        let result = authenticator
            .parse(remote, false, Version::HTTP_11, &headers(pairs))
            .and_then(|request| authenticator.authenticate(&request, NOW));
        result.map(drop).map_err(|error| error.status().as_u16())
    };
    let bearer = |filler: &str, size_bytes: usize| {
        format!("Bearer ey.a.{}", filler.repeat(size_bytes - "ey.a.".len()))
    };
    let largest = bearer("a", ID_TOKEN_BYTES_MAX);
    assert_eq!(is_forwarded(&[("authorization", &largest)]), Ok(()));
    let too_long = bearer("a", ID_TOKEN_BYTES_MAX + 1);
    assert_eq!(is_forwarded(&[("authorization", &too_long)]), Err(400));
    let grows_when_encoded = bearer("%", ID_TOKEN_BYTES_MAX);
    assert_eq!(
        is_forwarded(&[("authorization", &grows_when_encoded)]),
        Err(401)
    );
    let purpose = "a".repeat(PURPOSE_BYTES_MAX + 1);
    let with_purpose = [
        ("authorization", largest.as_str()),
        ("pacsvault-purpose", &purpose),
    ];
    assert_eq!(is_forwarded(&with_purpose), Err(400));
}

/// An attacker sends forged ID tokens from an address that other users share.
#[test]
fn abandoned_verifications_count_as_rejected() {
    let server = Server::with_token();
    let request = server.request(REMOTE, &[("authorization", "Bearer ey.forged.a")]);
    for _ in 0..REJECTED_TOKENS_MAX {
        assert!(server.authenticator.authenticate(&request, NOW).is_ok());
    }
    assert!(server.authenticator.authenticate(&request, NOW).is_err());
}

#[test]
fn rejected_tokens_are_throttled_without_affecting_accepted_ones() {
    let server = Server::with_token();
    let authenticator = &server.authenticator;
    let session = server.session();
    // Returns whether the token reached the cluster, which responds with `result`.
    let is_verified = |remote, token: &str, result: &Result<(), RequestError>, now| {
        let authorization = format!("Bearer {token}");
        let request = server.request(remote, &[("authorization", &authorization)]);
        let is_admitted = authenticator.authenticate(&request, now).is_ok();
        if is_admitted {
            authenticator.record_verification(&request, token, result);
        }
        is_admitted
    };
    let failure = |class| {
        Err(RequestError::new(
            class,
            ErrorCode::Unauthenticated,
            "failed",
        ))
    };
    let rejected = failure(Class::Reject);
    let unavailable = failure(Class::Retry);
    assert!(is_verified(REMOTE, "ey.known.a", &Ok(()), NOW));
    for _ in 0..REJECTED_TOKENS_MAX {
        assert!(is_verified(REMOTE, "ey.new.a", &unavailable, NOW));
        assert!(is_verified(REMOTE, "ey.forged.a", &rejected, NOW));
    }
    assert!(!is_verified(REMOTE, "ey.forged.a", &rejected, NOW));
    assert!(is_verified("10.0.0.8:5000", "ey.forged.a", &rejected, NOW));
    assert_eq!(server.subject(&session, NOW), "web/token");
    assert!(is_verified(REMOTE, "ey.known.a", &Ok(()), NOW));
    // A token loses its exemption when it expires.
    assert!(is_verified(REMOTE, "ey.known.a", &rejected, NOW));
    assert!(!is_verified(REMOTE, "ey.known.a", &rejected, NOW));
    assert!(is_verified(REMOTE, "ey.new.a", &Ok(()), after(WINDOW_MS)));
}
