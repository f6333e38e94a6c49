//! Tests TLS, users and permissions across shards.

use quorate_client::router::command::{Attempt, Range, ShardCommand, Txn};
use quorate_client::router::{ChangeOptions, Credentials, Denial, Login, Refused, ShardId, Tls};
use quorate_client::{Client, Error, Revision};
use quorate_harness::eventually;
use quorate_protocol::ids::AttemptId;

use super::cluster::Cluster;

fn put_both(one: &str, other: &str) -> Txn {
    Txn::of([Txn::put(one, "1").then, Txn::put(other, "1").then].concat())
}

fn has_no_right<T>(outcome: &Result<T, Error>) -> bool {
    matches!(outcome, Err(Error::Refused(Refused::Denied(Denial::NoPermission { .. }))))
}

async fn send(client: &Client, command: ShardCommand) -> Result<(), Error> {
    client.router().pinned().command(command.into(), ChangeOptions::default()).await.map(drop)
}

/// Returns the credentials of an unauthenticated client, which trusts the authority but has no certificate.
fn unauthenticated(cluster: &Cluster) -> Credentials {
    let dir = cluster.dir().join("authority");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::copy(cluster.certificates("ca.pem").unwrap(), dir.join("ca.pem")).unwrap();
    Credentials { tls: Some(Tls::open(&dir).unwrap()), ..Credentials::default() }
}

#[test]
fn users_and_their_permissions_hold_in_every_shard() {
    let mut cluster = Cluster::apart_with_tls(3, &["root", "alice", "bob"]);
    let run = |cluster: &Cluster, line: &str| cluster.run_ok(&line.split(' ').collect::<Vec<_>>());
    for line in [
        "user add root --certificate",
        "user add alice --certificate",
        "role allow app app/",
        "user grant alice app",
    ] {
        run(&cluster, line);
    }
    cluster.join(2);
    cluster.join(3);
    cluster.move_prefix("app/2/", 2);
    cluster.move_prefix("secret/", 2);

    // The shard received the existing users when it joined.
    let alice = cluster.client_with(2, cluster.credentials("alice"));
    let nobody = cluster.client_with(2, unauthenticated(&cluster));
    cluster.block_on(async {
        alice.router().txn(put_both("app/1/k", "app/2/k")).await.unwrap();
        assert!(has_no_right(&alice.read("secret/k").await));
        assert!(has_no_right(&alice.router().txn(put_both("app/1/half", "secret/k")).await));
        assert_eq!(alice.read("app/1/half").await.unwrap(), None);
        assert_eq!(nobody.read("app/2/k").await, Err(Error::Refused(Denial::NoLogin.into())));
    });

    // Users that are added later also reach every shard, including those with a password.
    let mut add = cluster.command(&["user", "add", "carol"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", "open sesame").output().unwrap().status.success());
    for line in ["user grant carol app", "user add bob --certificate", "user grant bob app"] {
        run(&cluster, line);
    }
    let bob = cluster.client_with(2, cluster.credentials("bob"));
    cluster.block_on(eventually("bob gets in", async || bob.read("app/2/k").await.ok()));
    let login = Some(Login::new("carol".to_owned(), "open sesame".to_owned()));
    let carol = cluster.client_with(1, Credentials { login, ..unauthenticated(&cluster) });
    cluster.block_on(carol.router().txn(put_both("app/1/carol", "app/2/carol"))).unwrap();

    // While the deciding shard is down, a prepared transaction stays at the participant until its owner aborts it.
    let start_index =
        cluster.block_on(cluster.operator.shard(3).router().txn(Txn::default())).unwrap().entry_id;
    cluster.fleet_mut(3).kill(0);
    let attempt = Attempt { id: AttemptId(7), deciding_shard: ShardId(3), start_index };
    let root = cluster.client_with(2, cluster.credentials("root"));
    cluster.block_on(only_the_owner_drops_a_part(&cluster, attempt, [&alice, &bob, &root]));

    run(&cluster, "user revoke bob app");
    let is_out = async || has_no_right(&bob.read("app/2/k").await).then_some(());
    cluster.block_on(eventually("bob loses his right", is_out));
}

async fn only_the_owner_drops_a_part(
    cluster: &Cluster,
    attempt: Attempt,
    [alice, bob, root]: [&Client; 3],
) {
    let finish = |commit| ShardCommand::Finish { attempt: attempt.id, commit };
    let prepare = ShardCommand::Prepare { attempt, txn: Txn::put("app/2/part", "1") };
    send(alice, prepare).await.unwrap();
    let map = cluster.operator.status(2).await.unwrap().map;
    for command in [
        finish(true),
        ShardCommand::Resolve { attempt },
        ShardCommand::Forget { attempts: vec![attempt.id] },
        ShardCommand::Drop { number: 1 },
        ShardCommand::Claim { shard: ShardId(2), revision: Revision(9), ranges: Vec::new() },
        ShardCommand::Sync { you: ShardId(2), map, users: None },
    ] {
        for user in [alice, root] {
            let sent = send(user, command.clone()).await;
            assert!(has_no_right(&sent), "{command:?}: {sent:?}");
        }
    }
    let order = ShardCommand::Order { range: Range::prefix(&"app/2/".into()), to: ShardId(1) };
    assert!(has_no_right(&send(alice, order).await));
    assert!(has_no_right(&send(bob, finish(false)).await));
    assert_eq!(cluster.operator.status(2).await.unwrap().prepared, [(ShardId(3), 1)]);
    send(alice, finish(false)).await.unwrap();
    assert_eq!(alice.read("app/2/part").await.unwrap(), None);
}
