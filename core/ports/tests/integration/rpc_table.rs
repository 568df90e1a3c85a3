//! Compares the RPC declarations with a separately maintained table, so that an accidental change
//! fails a test.

use pacsvault_authz::{Permission, certificate::Role};
use pacsvault_model::ids::LogIndex;
use pacsvault_ports::peer::{
    ActorUse, Check, Freshness, Method, PolicyFreshness, Request, operation_name,
};

const TABLE: &str = include_str!("rpc_table.txt");

fn forwarded(request: Request) -> Request {
    Request::Forward {
        node: "a1".parse().expect("the name is valid"),
        request: Box::new(request),
    }
}

#[test]
fn declarations_match_the_table() {
    let rows: Vec<&str> = TABLE
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    assert_eq!(
        rows.len(),
        Method::ALL.len(),
        "rpc_table.txt must have one row for each RPC"
    );
    for line in rows {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let spec = Method::ALL
            .iter()
            .find(|method| operation_name(method.spec().path) == columns[0])
            .expect("the method exists")
            .spec();
        let roles = Role::ALL
            .into_iter()
            .filter(|role| spec.roles.allows(*role));
        let roles: Vec<&str> = roles.map(Role::as_str).collect();
        let initials: String = roles.iter().map(|role| role[..1].to_uppercase()).collect();
        let permission = spec.authorization.permission;
        let is_any_role = permission.roles() == Permission::STATUS.roles();
        let actual = [
            initials,
            format!("{:?}", spec.effect),
            format!("{:?}", spec.lane),
            format!("{:?}", spec.authorization.check),
            format!("{:?}", spec.authorization.policy),
            format!("{:?}", spec.authorization.actor),
            permission.action.to_owned(),
            if is_any_role {
                "any".to_owned()
            } else {
                permission.roles().join(",")
            },
        ];
        assert_eq!(actual.join(" "), columns[1..9].join(" "), "{}", columns[0]);
        let denial = format!(
            "permission denied: caller cannot {}; this requires a certificate with the role {}",
            columns[9..].join(" "),
            roles.join(" or ")
        );
        assert_eq!(spec.roles.denial(&"caller").to_string(), denial);
    }
}

#[test]
fn paths_are_unique() {
    for method in Method::ALL {
        assert_eq!(Method::from_path(method.spec().path), Some(*method));
    }
}

#[test]
fn forwarding_requires_an_operator_except_for_status_requests() {
    let status = (Permission::STATUS, Check::AnyTenant);
    let operator = (Permission::OPERATE, Check::Cluster);
    for (request, expected) in [
        (Request::Status, status),
        (Request::GetKeyUsage(Box::default()), status),
        (Request::StartScrub(None), operator),
        (
            Request::GetLayout(Freshness::AtLeast(LogIndex(0))),
            operator,
        ),
        (Request::GetProtectionStatus(Box::default()), operator),
        (forwarded(Request::Status), operator),
    ] {
        let request = forwarded(request);
        let actual = request.authorization();
        assert_eq!((actual.permission, actual.check), expected, "{request:?}");
        assert_eq!(
            (actual.policy, actual.actor),
            (PolicyFreshness::Local, ActorUse::UnlessFromNode)
        );
    }
}
