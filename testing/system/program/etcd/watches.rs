//! Watches under stress: slow readers, large revisions, concurrent writes, and revoked permissions.

use quorate_etcd::pb;
use quorate_harness::{free_pair, wait_until};
use tonic::Status;
use tonic::transport::Channel;

use super::calls::{
    Watches, connect, delete, delete_of, grant, http, put_of, revision_of, span, watch_of, write,
};
use super::{call, call_with_token, connected, start_quorate};

/// Runs `work` while two writers keep putting the keys `a/busy` and `b/busy`.
async fn during_writes<T>(channel: &Channel, token: &str, work: impl Future<Output = T>) -> T {
    let writer = async |key| -> Status {
        loop {
            let method = "/etcdserverpb.KV/Put";
            let put = put_of(key, "");
            if let Err(why) =
                call_with_token::<_, pb::PutResponse>(channel, token, method, put).await
            {
                return why;
            }
        }
    };
    tokio::select! {
        done = work => done,
        why = writer("a/busy") => panic!("{why}"),
        why = writer("b/busy") => panic!("{why}"),
    }
}

#[tokio::test]
async fn a_progress_notice_is_never_behind_an_event_nor_ahead_of_one() {
    let (_quorate, channel) = connected().await;
    let work = async {
        let mut stream = Watches::open(&channel, &[], watch_of("a/", 1)).await;
        let mut newest_event = 0;
        let mut notice = 0;
        for round in 0..300 {
            if round % 100 == 50 {
                // The new watch has to catch up while the others continue.
                stream.create(watch_of("b/", notice + 1));
            }
            stream.ask_for_progress();
            loop {
                let response = stream.next().await;
                for revision in response.events.iter().map(revision_of) {
                    assert!(revision > notice, "the event {revision} after the notice {notice}");
                    newest_event = newest_event.max(revision);
                }
                if response.watch_id == -1 {
                    let revision = response.header.unwrap().revision;
                    assert!(
                        revision >= newest_event.max(notice),
                        "{revision} after {newest_event}"
                    );
                    notice = revision;
                    break;
                }
            }
            write(&channel, "a/own", "").await;
        }
        assert!(newest_event >= 300, "{newest_event}");
    };
    during_writes(&channel, "", work).await;
}

#[tokio::test]
async fn a_slow_reader_misses_nothing_and_holds_up_nobody() {
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let _quorate = start_quorate(dir.path(), port);
    // Give each watch its own connection, because a stalled watch fills the flow-control window of its connection.
    let stalled = connect(port).await;
    let channel = connect(port).await;
    let mut slow = Watches::open(&stalled, &[], watch_of("k", 0)).await;
    let mut fast = Watches::open(&channel, &[], watch_of("k", 0)).await;
    let has_live_watches = |count: usize| {
        let line = format!("\netcd_debugging_mvcc_watcher_total {count}\n");
        http(port, "GET", "/metrics", "").1.contains(&line)
    };
    assert!(has_live_watches(2));
    let mut events = Vec::new();
    for nth in 0..48 {
        let revision = write(&channel, &format!("k{nth}"), vec![nth; 512 << 10]).await;
        events.extend(fast.events_through(revision).await);
    }
    assert_eq!(events.len(), 48);
    wait_until("the mailbox of the slow one has overflowed", || has_live_watches(1));
    assert!(slow.events_through(revision_of(&events[47])).await == events);
    let last = write(&channel, "k", "").await;
    assert_eq!(slow.revisions_through(last).await, [last]);
}

#[tokio::test]
async fn a_large_revision_is_one_response_unless_the_client_accepts_fragments() {
    const KEYS: usize = 12;
    let dir = tempfile::tempdir().unwrap();
    let port = free_pair();
    let _quorate = start_quorate(dir.path(), port);
    let channel = connect(port).await;
    for nth in 0..KEYS {
        write(&channel, &format!("k{nth:02}"), vec![0; 300 << 10]).await;
    }
    let open = async |start, fragment| {
        let create = pb::WatchCreateRequest { prev_kv: true, fragment, ..watch_of("k", start) };
        // Use a separate connection for each stream. On a shared connection, the streams that are read later would fill
        // the flow-control window.
        (Watches::open(&connect(port).await, &[], create).await, fragment)
    };
    let live = [open(0, false).await, open(0, true).await];
    let revision = delete(&channel, delete_of("k")).await.unwrap().header.unwrap().revision;
    let past = [open(revision, false).await, open(revision, true).await];
    for (mut stream, accepts_fragments) in live.into_iter().chain(past) {
        let mut responses = vec![stream.next().await];
        while responses.last().unwrap().fragment {
            responses.push(stream.next().await);
        }
        assert_eq!(responses.len() > 1, accepts_fragments);
        let events = responses.into_iter().flat_map(|response| response.events);
        let seen: Vec<_> = events.map(|it| (revision_of(&it), it.prev_kv.unwrap().key)).collect();
        let all: Vec<_> = (0..KEYS).map(|nth| (revision, format!("k{nth:02}").into())).collect();
        assert_eq!(seen, all);
    }
}

#[tokio::test]
async fn a_negative_start_cancels_the_watch_and_the_stream_goes_on() {
    let (_quorate, channel) = connected().await;
    let mut stream = Watches::ask(&channel, &[], watch_of("k", -1)).await.unwrap();
    let refusal = stream.next().await;
    assert!(refusal.created && refusal.canceled, "{refusal:?}");
    assert_eq!(refusal.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    stream.create(watch_of("k", 0));
    assert!(stream.next().await.created);
    let revision = write(&channel, "k", "").await;
    assert_eq!(stream.revisions_through(revision).await, [revision]);
}

#[tokio::test]
async fn a_revoked_lease_tells_the_revision_of_its_deletions() {
    let (_quorate, channel) = connected().await;
    let mut stream = Watches::open(&channel, &[], watch_of("leased", 0)).await;
    let work = async {
        for id in 1..=50 {
            grant(&channel, id, 1_000).await;
            let put = pb::PutRequest { lease: id, ..put_of("leased", "") };
            let put: pb::PutResponse = call(&channel, "/etcdserverpb.KV/Put", put).await.unwrap();
            let method = "/etcdserverpb.Lease/LeaseRevoke";
            let revoke = pb::LeaseRevokeRequest { id };
            let revoked: pb::LeaseRevokeResponse = call(&channel, method, revoke).await.unwrap();
            let told = [put.header, revoked.header].map(|header| header.unwrap().revision);
            assert_eq!(stream.revisions_through(told[0] + 1).await, told);
        }
    };
    during_writes(&channel, "", work).await;
}

/// Turns access control on, and returns the tokens of root and of alice. She has the role `app`, which allows nothing.
async fn add_users(channel: &Channel) -> [String; 2] {
    let names = ["root", "alice"].map(str::to_owned);
    let password = || "pw".to_owned();
    for name in names.clone() {
        let user = pb::AuthUserAddRequest { name, password: password(), ..Default::default() };
        call::<_, ()>(channel, "/etcdserverpb.Auth/UserAdd", user).await.unwrap();
    }
    let role = pb::AuthRoleAddRequest { name: "app".to_owned() };
    call::<_, ()>(channel, "/etcdserverpb.Auth/RoleAdd", role).await.unwrap();
    let grant = pb::AuthUserGrantRoleRequest { user: "alice".to_owned(), role: "app".to_owned() };
    call::<_, ()>(channel, "/etcdserverpb.Auth/UserGrantRole", grant).await.unwrap();
    call::<_, ()>(channel, "/etcdserverpb.Auth/AuthEnable", ()).await.unwrap();
    let log_in = async |name| {
        let login = pb::AuthenticateRequest { name, password: password() };
        let method = "/etcdserverpb.Auth/Authenticate";
        call::<_, pb::AuthenticateResponse>(channel, method, login).await.unwrap().token
    };
    let [root, alice] = names;
    [log_in(root).await, log_in(alice).await]
}

#[tokio::test]
async fn a_revoked_right_ends_only_its_watches_and_they_show_nothing_later() {
    let (_quorate, channel) = connected().await;
    let [root, alice] = add_users(&channel).await;
    let allow = async |prefix| {
        let (key, range_end) = span(prefix);
        let perm = Some(pb::Permission { key, range_end, ..Default::default() });
        let request = pb::AuthRoleGrantPermissionRequest { name: "app".to_owned(), perm };
        let method = "/etcdserverpb.Auth/RoleGrantPermission";
        call_with_token::<_, ()>(&channel, &root, method, request).await.unwrap();
    };
    let revoke = async |prefix| {
        let (key, range_end) = span(prefix);
        let request = pb::AuthRoleRevokePermissionRequest { role: "app".into(), key, range_end };
        let method = "/etcdserverpb.Auth/RoleRevokePermission";
        let revoked: pb::AuthRoleRevokePermissionResponse =
            call_with_token(&channel, &root, method, request).await.unwrap();
        revoked.header.unwrap().revision
    };
    allow("b/").await;
    let mut stream = Watches::open(&channel, &[("token", &alice)], watch_of("b/", 0)).await;
    let work = async {
        for watch_id in 1..=30 {
            allow("a/").await;
            // Every second watch starts at a past revision.
            stream.create(pb::WatchCreateRequest { watch_id, ..watch_of("a/", watch_id % 2) });
            while !stream.next().await.created {}
            let revoked = revoke("a/").await;
            let mut has_ended = false;
            let mut other_continues = false;
            while !(has_ended && other_continues) {
                let response = stream.next().await;
                let is_later = response.events.iter().any(|event| revision_of(event) > revoked);
                if response.watch_id == 0 {
                    assert!(!response.canceled, "{response:?}");
                    other_continues |= is_later;
                } else {
                    assert!(!is_later && !has_ended, "revoked at {revoked}: {response:?}");
                    has_ended = response.cancel_reason == "etcdserver: permission denied";
                    assert_eq!((response.watch_id, response.canceled), (watch_id, has_ended));
                }
            }
        }
    };
    during_writes(&channel, &root, work).await;
    // Revoking the permission cancels the watch even without a further write.
    revoke("b/").await;
    while !stream.next().await.canceled {}
}
