use std::net::SocketAddr;

use quorate_protocol::access::Proof;

use super::*;
use crate::admission::limits::{DEVICE_PORT, HTTP_PORT, NATIVE_PORT};

const GRACE: Duration = NATIVE_PORT.grace;

fn at(ip: &str) -> Origin {
    Origin::at(SocketAddr::new(ip.parse().unwrap(), 1))
}

fn user(name: &str) -> Principal {
    Principal::user(name.parse().unwrap(), Proof::Password(Default::default()))
}

fn table(handshakes: usize, connections: usize) -> Arc<Table> {
    Arc::new(Table::new(TableLimits {
        has_grace: true,
        ..TableLimits::new(handshakes, connections)
    }))
}

fn dial(table: &Arc<Table>, kind: &'static PortKind) -> Slot {
    table.take(at("10.0.0.1"), kind, Instant::now() + 9 * GRACE).unwrap()
}

fn connect(table: &Arc<Table>, name: &str) -> Result<Slot, Full> {
    let slot = dial(table, &NATIVE_PORT);
    slot.log_in(&user(name)).map(|_| slot)
}

/// Returns the positions of the evicted connections.
fn evicted(taken: &[Slot]) -> Vec<usize> {
    (0..taken.len()).filter(|it| taken[*it].is_evicted()).collect()
}

#[test]
fn the_source_with_the_most_handshakes_loses_its_oldest_after_the_grace() {
    let table = table(4, 0);
    let now = Instant::now();
    let take = |ip| table.take(at(ip), &NATIVE_PORT, now).unwrap();
    let taken = ["10.0.0.1", "1::1", "1::2", "1::3", "10.0.0.2"].map(take);
    assert_eq!(evicted(&taken), [3]);
    let _later = table.take(at("1::4"), &NATIVE_PORT, now + GRACE).unwrap();
    assert_eq!(evicted(&taken), [1, 3]);
}

#[test]
fn the_owner_with_the_most_growth_loses_its_largest_connection() {
    let bytes = 10 * GROWTH_STEP_BYTES;
    let limits = TableLimits {
        handshake_growth_bytes: bytes,
        connection_growth_bytes: bytes,
        ..TableLimits::new(9, 9)
    };
    let table = Arc::new(Table::new(limits));
    let taken = ["bob", "eve", "eve", "eve"].map(|name| connect(&table, name).unwrap());
    for (slot, steps) in taken.iter().zip([4, 2, 3, 1]) {
        slot.grow_by(steps * GROWTH_STEP_BYTES);
    }
    let strangers = [2, 9].map(|steps| {
        let slot = table.take(at("10.0.0.1"), &NATIVE_PORT, Instant::now()).unwrap();
        slot.grow_by(steps * GROWTH_STEP_BYTES);
        slot
    });
    assert_eq!((evicted(&taken), evicted(&strangers)), (vec![], vec![1]));
    strangers[0].log_in(&user("carol")).unwrap();
    assert_eq!(evicted(&taken), [2]);
    taken[1].begin_requests(1);
    taken[1].grow_by(2 * GROWTH_STEP_BYTES);
    assert_eq!(evicted(&taken), [2, 3]);
}

#[test]
fn a_crowd_that_does_not_fit_lets_its_first_handshakes_finish() {
    for ips in [["10.0.0.1"; 3], ["10.0.0.1", "10.0.0.2", "10.0.0.3"]] {
        let table = table(2, 0);
        let now = Instant::now();
        let taken = [ips[0], ips[1]].map(|ip| table.take(at(ip), &NATIVE_PORT, now).unwrap());
        assert!(table.take(at(ips[2]), &NATIVE_PORT, now + GRACE / 2).is_err());
        assert_eq!(evicted(&taken), [0; 0]);
        assert!(table.take(at(ips[2]), &NATIVE_PORT, now + GRACE).is_ok());
        assert_eq!(evicted(&taken), [0]);
    }
}

#[test]
fn a_fast_client_gets_through_a_crowd_of_slow_ones() {
    for addresses in [1, 100] {
        let (table, now) = (table(40, 0), Instant::now());
        let take = |it| table.take(at(&format!("10.0.0.{}", it % addresses)), &HTTP_PORT, now);
        let mut crowd = Vec::from_iter((0..50).flat_map(take));
        let check = take(50).unwrap();
        crowd.extend((51..60).flat_map(take));
        assert!(!check.is_evicted());
        check.begin_requests(1);
        crowd.extend((60..99).flat_map(take));
        assert!(!check.is_evicted());
        assert_eq!(evicted(&crowd[..29]), [0; 0], "the first ones can still finish");
    }
}

#[test]
fn a_crowd_from_several_addresses_or_ports_does_not_starve_itself() {
    // Each client needs as long as 600 others take to arrive, so at best a third can finish.
    for (addresses, ports) in [(1, 1), (2, 1), (10, 1), (50, 1), (250, 1), (1, 2), (10, 2)] {
        let (table, start) = (table(200, 0), Instant::now());
        let (mut crowd, mut finished) = (std::collections::VecDeque::new(), 0);
        for number in 0..6_000_u32 {
            let hash = u64::from(number).pow(2).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            let kind = [&HTTP_PORT, &NATIVE_PORT][(hash / addresses % ports) as usize];
            let now = start + GRACE * number / 800;
            let slot = table.take(at(&format!("10.0.0.{}", hash % addresses)), kind, now);
            crowd.push_back(slot.expect("a health check would be refused too"));
            if crowd.len() > 600 && crowd.pop_front().is_some_and(|it| !it.is_evicted()) {
                finished += 1;
            }
        }
        assert!(finished > 900, "{finished} from {addresses} addresses at {ports} ports");
    }
}

#[test]
fn a_flood_pushes_out_only_its_own_handshakes() {
    let (table, now) = (table(40, 0), Instant::now());
    let take = |ip| table.take(at(ip), &HTTP_PORT, now).unwrap();
    let mut flood = Vec::from_iter((0..39).map(|_| take("10.0.0.1")));
    let neighbour = take("10.0.0.2");
    flood.extend((0..99).map(|_| take("10.0.0.1")));
    assert!(!neighbour.is_evicted());
}

#[test]
fn a_crowd_of_slow_devices_leaves_handshakes_to_the_other_ports() {
    let table = table(4, 0);
    let now = Instant::now();
    let devices =
        ["1::1", "2::1", "3::1", "4::1"].map(|ip| table.take(at(ip), &DEVICE_PORT, now).unwrap());
    let late = table.take(at("5::1"), &DEVICE_PORT, now + 9 * GRACE).unwrap();
    assert_eq!(evicted(&devices), [3], "only the newest makes way for another device");
    let peers = [(); 3].map(|()| table.take(at("6::1"), &NATIVE_PORT, now));
    assert_eq!(peers.each_ref().map(Result::is_ok), [true, true, false]);
    assert_eq!((evicted(&devices), late.is_evicted()), (vec![0, 3], true));
}

#[test]
fn handshakes_borrow_only_the_room_that_no_connection_needs() {
    let table = table(1, 2);
    let taken = [(); 3].map(|()| dial(&table, &NATIVE_PORT));
    assert!(table.take(at("10.0.0.1"), &NATIVE_PORT, Instant::now()).is_err());
    for slot in &taken[..2] {
        slot.log_in(&user("ann")).unwrap();
    }
    assert!(table.take(at("10.0.0.1"), &NATIVE_PORT, Instant::now()).is_err());
    assert_eq!(evicted(&taken), [0; 0]);
}

#[test]
fn handshakes_and_unverified_clients_displace_no_login() {
    let table = table(1, 8);
    let taken = [(); 8].map(|()| connect(&table, "ann").unwrap());
    let now = Instant::now();
    let flood = [0, 1, 2].map(|step| {
        let slot = table.take(at("10.0.0.2"), &NATIVE_PORT, now + step * GRACE).unwrap();
        assert_eq!(slot.log_in(&Principal::Unauthenticated), Ok(LoginCount::Unplaced));
        slot
    });
    assert_eq!((evicted(&taken), evicted(&flood)), (vec![], vec![0, 1]));

    drop((taken, flood));
    let state = table.0.lock();
    for slots in state.handshakes.values().chain([&state.connections]) {
        assert!(slots.of_owner.is_empty() && slots.ranking.is_empty() && slots.weight == 0);
    }
}

#[test]
fn a_full_table_keeps_its_crowd_and_serves_only_urgent_requests_and_root() {
    for users in [1, 100] {
        let table = table(9, 100);
        let name = |number: usize| format!("u{}", number % users);
        let crowd = Vec::from_iter((0..100).map(|it| connect(&table, &name(it)).unwrap()));
        assert!(table.finding().is_none());
        let late = dial(&table, &NATIVE_PORT);
        assert_eq!(late.admit(&user("u0"), false), Err(Full));
        assert_eq!(late.admit(&user("u0"), true), Ok(LoginCount::Unplaced));
        assert_eq!(evicted(&crowd), [0; 0]);
        assert!(table.finding().is_some());
        assert!(dial(&table, &NATIVE_PORT).admit(&user("root"), false).is_ok());
    }
}

#[test]
fn a_flood_at_a_full_table_leaves_the_renewals_their_connections() {
    let table = table(10, 100);
    let _crowd = Vec::from_iter((0..100).map(|it| connect(&table, &format!("u{it}")).unwrap()));
    let holders = [(); 4].map(|()| dial(&table, &NATIVE_PORT));
    for slot in &holders {
        assert_eq!(slot.admit(&user("app"), true), Ok(LoginCount::Unplaced));
    }
    let late = Instant::now() + 99 * GRACE;
    let _flood = Vec::from_iter(
        (0..50).map(|it| table.take(at(&format!("10.1.0.{it}")), &NATIVE_PORT, late)),
    );
    assert_eq!(evicted(&holders), [0; 0]);
}

#[test]
fn devices_leave_the_reserve_to_native_clients() {
    let limits = TableLimits::new(9, 100);
    let table = Arc::new(Table::new(TableLimits {
        reserve_bytes: 2 * limits.charge(&NATIVE_PORT),
        ..limits
    }));
    let device = |number: usize| {
        let slot = dial(&table, &DEVICE_PORT);
        slot.take_over(&user(&format!("u{number}")), "lamp").map(|_| slot)
    };
    let crowd = Vec::from_iter((0..).map_while(|number| device(number).ok()));
    let native = Vec::from_iter((0..).map_while(|_| connect(&table, "app").ok()));
    assert_eq!((crowd.len(), native.len()), (100, 2));
    assert!(device(0).is_ok(), "a device still replaces its own connection");
    assert_eq!(evicted(&crowd), [0; 0]);
}

#[test]
fn without_access_control_one_address_cannot_fill_the_table() {
    let table = table(9, 100);
    let from = |ip| {
        let slot = table.take(at(ip), &DEVICE_PORT, Instant::now()).unwrap();
        slot.log_in(&Principal::Unknown).map(|_| slot)
    };
    let crowd = Vec::from_iter((0..).map_while(|_| from("10.0.0.1").ok()));
    assert!(from("10.0.0.2").is_ok());
    assert_eq!(evicted(&crowd), [99]);
}

#[test]
fn a_small_owner_displaces_a_large_one_up_to_a_sixteenth() {
    let table = table(9, 160);
    let crowd = [(); 160].map(|()| connect(&table, "ann").unwrap());
    // A client that comes and goes leaves the older connections alone, although the crowd refills its place.
    let mut refills = Vec::new();
    for _ in 0..20 {
        drop(connect(&table, "bob").unwrap());
        refills.push(connect(&table, "ann").unwrap());
    }
    assert_eq!(evicted(&crowd), [159]);
    let small = Vec::from_iter(std::iter::from_fn(|| connect(&table, "bob").ok()));
    assert_eq!((small.len(), evicted(&crowd)), (10, Vec::from_iter(150..160)));
    assert_eq!(connect(&table, "ann").unwrap_err(), Full);
}

#[test]
fn a_client_replaces_only_its_own_name_or_an_idle_http_connection() {
    let table = table(9, 3);
    let taken = [&DEVICE_PORT, &HTTP_PORT, &HTTP_PORT].map(|kind| dial(&table, kind));
    for (slot, name) in taken.iter().zip(["lamp", "", ""]) {
        slot.take_over(&user("ann"), name).unwrap();
    }
    taken[1].begin_requests(1);
    let again = dial(&table, &DEVICE_PORT);
    assert_eq!(dial(&table, &DEVICE_PORT).take_over(&user("bob"), "lamp"), Err(Full));
    assert_eq!(dial(&table, &DEVICE_PORT).take_over(&user("ann"), "door"), Err(Full));
    assert_eq!(again.take_over(&user("ann"), "lamp"), Ok(LoginCount::First));
    assert_eq!(dial(&table, &HTTP_PORT).log_in(&user("bob")), Err(Full));
    assert_eq!(dial(&table, &HTTP_PORT).log_in(&user("ann")), Ok(LoginCount::First));
    assert_eq!(evicted(&taken), [2]);
}

#[test]
fn each_refusal_searches_only_some_connections_for_an_idle_one() {
    let table = table(9, SEARCHED_MAX + 2);
    let log_in = || Some(dial(&table, &HTTP_PORT)).filter(|it| it.log_in(&user("ann")).is_ok());
    let taken = Vec::from_iter((0..SEARCHED_MAX + 2).map(|_| log_in().unwrap()));
    taken[..=SEARCHED_MAX].iter().for_each(|it| it.begin_requests(1));
    assert!(log_in().is_none() && log_in().is_some());
    assert_eq!(evicted(&taken), [SEARCHED_MAX + 1]);
}

#[test]
fn refused_users_do_not_keep_an_administrator_from_its_handshake() {
    let (table, now) = (table(2, 0), Instant::now());
    let take = || table.take(at("10.0.0.1"), &NATIVE_PORT, now);
    let taken = ["root", "ann"].map(|name| {
        let slot = take().unwrap();
        assert_eq!(slot.log_in(&user(name)), Err(Full));
        slot
    });
    let _next = take().unwrap();
    assert_eq!(evicted(&taken), [1]);
}

#[test]
fn a_user_cannot_lose_the_connection_of_a_proxy() {
    let table = table(9, 6);
    let proxy = connect(&table, "bob").unwrap();
    proxy.begin_requests(2);
    assert_eq!(proxy.log_in(&user("ann")), Ok(LoginCount::Later));
    proxy.end_requests(2);
    let own = [(); 5].map(|()| connect(&table, "ann").unwrap());
    let _next = connect(&table, "carol").unwrap();
    assert_eq!((proxy.is_evicted(), evicted(&own)), (false, vec![4]));
}

#[test]
fn the_pooled_connections_of_a_proxy_count_against_their_current_users() {
    let table = table(9, 6);
    let pool = ["bob", "ann", "ann", "ann", "ann", "ann"].map(|name| {
        let slot = connect(&table, "earlier").unwrap();
        slot.begin_requests(1);
        slot.log_in(&user(name)).map(|_| slot).unwrap()
    });
    let _next = connect(&table, "carol").unwrap();
    assert_eq!(evicted(&pool), [5]);
}

#[test]
fn either_of_two_tables_evicts_a_slot() {
    let [port, relay] = [table(9, 0), table(1, 0)];
    let taken = [0, 1].map(|step| {
        let mut slot =
            port.take(at("10.0.0.1"), &NATIVE_PORT, Instant::now() + step * GRACE).unwrap();
        slot.join(&relay).map(|()| slot).unwrap()
    });
    assert_eq!(evicted(&taken), [0]);
    drop(taken);
    assert_eq!(
        [port, relay].map(|table| table.0.lock().handshakes_of(&NATIVE_PORT).weight),
        [0; 2]
    );
}

#[test]
fn the_pool_reports_a_client_that_finds_no_room_at_its_relay() {
    let pool = table(9, 9);
    let of_relay = table(9, 1);
    let [first, second] = [(); 2].map(|()| {
        let mut slot = dial(&of_relay, &NATIVE_PORT);
        slot.join(&pool).map(|()| slot).unwrap()
    });
    first.log_in(&user("bob")).unwrap();
    assert!(pool.finding().is_none());
    assert_eq!(second.log_in(&user("bob")), Err(Full));
    assert!(format!("{:?}", pool.finding()).contains("room at a relay"));
    assert_eq!(pool.usage().refusals, 1);
}
