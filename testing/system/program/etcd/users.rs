//! Random changes of users and roles. etcd and Quorate must answer them in the same way, and allow the same requests.

use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Command;
use quorate_client::{Client, Revision};
use quorate_etcd::pb;
use quorate_harness::{Fleet, free_pair, succeeds};
use quorate_protocol::access::NAME_BYTES_MAX;
use quorate_protocol::seeded::SeededRng;
use tonic::transport::Channel;

use super::both::{Answer, Both, Outcome, Request};
use super::random::RandomRequests;
use super::{call, call_with_token};

const PASSWORD: &str = "secret";

/// Logs in at both etcd and Quorate.
async fn log_in(both: &Both, name: &str, password: &str) -> [Outcome<String>; 2] {
    let mut tokens = Vec::new();
    for channel in &both.channels {
        let name = name.to_owned();
        let password = password.to_owned();
        let request = pb::AuthenticateRequest { name, password };
        let answer: Result<pb::AuthenticateResponse, _> =
            call(channel, "/etcdserverpb.Auth/Authenticate", request).await;
        tokens.push(match answer {
            Ok(answer) => Ok(answer.token),
            Err(error) => Err((error.code(), error.message().to_owned())),
        });
    }
    tokens.try_into().unwrap()
}

/// Creates the user `root`, turns authentication on, and logs in.
async fn turn_on(both: &mut Both) {
    let root = || "root".to_owned();
    for channel in &both.channels {
        let role = pb::AuthRoleAddRequest { name: root() };
        let _: pb::AuthRoleAddResponse =
            call(channel, "/etcdserverpb.Auth/RoleAdd", role).await.unwrap();
        let user = pb::AuthUserAddRequest {
            name: root(),
            password: PASSWORD.to_owned(),
            ..Default::default()
        };
        let _: pb::AuthUserAddResponse =
            call(channel, "/etcdserverpb.Auth/UserAdd", user).await.unwrap();
        let grant = pb::AuthUserGrantRoleRequest { user: root(), role: root() };
        let _: pb::AuthUserGrantRoleResponse =
            call(channel, "/etcdserverpb.Auth/UserGrantRole", grant).await.unwrap();
        let _: pb::AuthEnableResponse =
            call(channel, "/etcdserverpb.Auth/AuthEnable", pb::AuthEnableRequest {}).await.unwrap();
    }
    both.tokens = log_in(both, "root", PASSWORD).await.map(Result::unwrap);
}

/// Compares what a user may do.
async fn compare_access(both: &Both, user: &str, password: &str, random: &mut RandomRequests) {
    let key = [b"a", b"b", b"c"][random.below(3) as usize].to_vec();
    let mut outcomes = Vec::new();
    for (token, channel) in log_in(both, user, password).await.into_iter().zip(&both.channels) {
        outcomes.push(match token {
            Ok(token) => {
                let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
                let read: Result<pb::RangeResponse, _> =
                    call_with_token(channel, &token, "/etcdserverpb.KV/Range", range).await;
                let put = pb::PutRequest { key: key.clone(), ..Default::default() };
                let written: Result<pb::PutResponse, _> =
                    call_with_token(channel, &token, "/etcdserverpb.KV/Put", put).await;
                let [read, written] = [read.err(), written.err()]
                    .map(|error| error.map(|error| (error.code(), error.message().to_owned())));
                Ok((read, written))
            }
            Err(error) => Err(error),
        });
    }
    assert_eq!(outcomes[0], outcomes[1], "{user} at {key:?} (seed {})", both.seed);
}

/// Compares the responses to a request about users and roles. The headers are ignored, because such a change increments
/// the revision only in Quorate.
async fn compare<Req: Request, Resp: Answer>(both: &Both, method: &'static str, request: Req) {
    let mut answers = both.ask::<_, Resp>(method, request.clone()).await;
    for answer in answers.iter_mut().flatten() {
        *answer.header() = None;
    }
    both.same(&request, answers);
}

#[tokio::test]
async fn users_and_roles_allow_what_they_allow_in_etcd() {
    let mut both = Both::start().await;
    turn_on(&mut both).await;
    let both = &both;
    let mut random = RandomRequests(SeededRng::new(both.seed));
    for _ in 0..200 {
        let user = ["ann", "bob"][random.below(2) as usize].to_owned();
        let role = ["red", "sky"][random.below(2) as usize].to_owned();
        let password = ["one", "two"][random.below(2) as usize].to_owned();
        // Each range starts with a different key. Otherwise, etcd 3.4 can list a range twice after its permission
        // changes.
        let keys: [(&[u8], &[u8]); 4] = [(b"b", b""), (b"a", b"c"), (b"c", b"\0"), (b"\0", b"\0")];
        let (key, range_end) = keys[random.below(4) as usize];
        let key = key.to_vec();
        let range_end = range_end.to_vec();
        match random.below(14) {
            0 => {
                let request = pb::AuthUserAddRequest { name: user, password, ..Default::default() };
                compare::<_, pb::AuthUserAddResponse>(both, "/etcdserverpb.Auth/UserAdd", request)
                    .await;
            }
            1 if random.one_in(2) => {
                let request = pb::AuthUserDeleteRequest { name: user };
                compare::<_, pb::AuthUserDeleteResponse>(
                    both,
                    "/etcdserverpb.Auth/UserDelete",
                    request,
                )
                .await;
            }
            2 => {
                let request = pb::AuthUserChangePasswordRequest { name: user, password };
                let method = "/etcdserverpb.Auth/UserChangePassword";
                compare::<_, pb::AuthUserChangePasswordResponse>(both, method, request).await;
            }
            3 | 4 => {
                let request = pb::AuthUserGrantRoleRequest { user, role };
                let method = "/etcdserverpb.Auth/UserGrantRole";
                compare::<_, pb::AuthUserGrantRoleResponse>(both, method, request).await;
            }
            5 => {
                let request = pb::AuthUserRevokeRoleRequest { name: user, role };
                let method = "/etcdserverpb.Auth/UserRevokeRole";
                compare::<_, pb::AuthUserRevokeRoleResponse>(both, method, request).await;
            }
            6 => {
                let request = pb::AuthRoleAddRequest { name: role };
                compare::<_, pb::AuthRoleAddResponse>(both, "/etcdserverpb.Auth/RoleAdd", request)
                    .await;
            }
            7 if random.one_in(2) => {
                let request = pb::AuthRoleDeleteRequest { role };
                compare::<_, pb::AuthRoleDeleteResponse>(
                    both,
                    "/etcdserverpb.Auth/RoleDelete",
                    request,
                )
                .await;
            }
            8 | 9 => {
                let perm =
                    Some(pb::Permission { perm_type: random.below(3) as i32, key, range_end });
                let request = pb::AuthRoleGrantPermissionRequest { name: role, perm };
                let method = "/etcdserverpb.Auth/RoleGrantPermission";
                compare::<_, pb::AuthRoleGrantPermissionResponse>(both, method, request).await;
            }
            10 => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                let method = "/etcdserverpb.Auth/RoleRevokePermission";
                compare::<_, pb::AuthRoleRevokePermissionResponse>(both, method, request).await;
            }
            11 => {
                let get = pb::AuthUserGetRequest { name: user };
                let list = pb::AuthUserListRequest {};
                compare::<_, pb::AuthUserGetResponse>(both, "/etcdserverpb.Auth/UserGet", get)
                    .await;
                compare::<_, pb::AuthUserListResponse>(both, "/etcdserverpb.Auth/UserList", list)
                    .await;
                let get = pb::AuthRoleGetRequest { role };
                let list = pb::AuthRoleListRequest {};
                compare::<_, pb::AuthRoleGetResponse>(both, "/etcdserverpb.Auth/RoleGet", get)
                    .await;
                compare::<_, pb::AuthRoleListResponse>(both, "/etcdserverpb.Auth/RoleList", list)
                    .await;
            }
            _ => compare_access(both, &user, &password, &mut random).await,
        }
    }
}

#[tokio::test]
async fn the_longest_name_can_use_its_token_at_a_high_revision() {
    let mut fleet = Fleet::new(1);
    let port = free_pair();
    fleet.start(0, 1, &["--etcd", &format!("127.0.0.1:{port}")]);
    fleet.wait_whole(1);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    let skip = Command::SkipTo { revision: Revision(1 << 61) };
    client.router().command(skip, ChangeOptions::default()).await.unwrap();
    let name = "n".repeat(NAME_BYTES_MAX);
    for args in [&["add", &name][..], &["grant", &name, "root"], &["add", "root"]] {
        succeeds(fleet.command(&["user"]).args(args).env("QUORATE_NEW_PASSWORD", PASSWORD));
    }

    let channel = Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap().connect_lazy();
    let login = pb::AuthenticateRequest { name, password: PASSWORD.to_owned() };
    let login: pb::AuthenticateResponse =
        call(&channel, "/etcdserverpb.Auth/Authenticate", login).await.unwrap();
    let put = pb::PutRequest { key: b"k".to_vec(), ..Default::default() };
    let _: pb::PutResponse =
        call_with_token(&channel, &login.token, "/etcdserverpb.KV/Put", put).await.unwrap();
}
