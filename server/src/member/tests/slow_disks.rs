//! Tests an election in which writes take longer than every timeout.

use super::*;

/// Something that happens to a server at a later time.
enum Due {
    Event(Event),
    /// The timeout of a request to a peer, unless the response has arrived.
    Timeout(AskId),
}

struct SlowWorld {
    world: World,
    delays: BTreeMap<u32, Millis>,
    /// The time until which each disk is busy.
    busy_until: BTreeMap<u32, Moment>,
    due: Vec<(Moment, u32, Due)>,
    /// The sender of each open request to a peer.
    asks: BTreeMap<CallId, (u32, AskId)>,
}

impl SlowWorld {
    fn step(&mut self, member: u32, event: Event) {
        let now = self.world.now;
        let Some(it) = self.world.registry_members.get_mut(&member) else { return };
        let mut effects = Vec::new();
        it.step(now, event, &mut effects);
        let timeout = now + it.campaign_timeout();
        for effect in effects {
            match effect {
                Effect::Save(ticket, _) => {
                    let done = self.busy_until.entry(member).or_default();
                    *done = now.max(*done) + self.delays[&member];
                    self.due.push((*done, member, Due::Event(Event::Saved(ticket))));
                }
                Effect::Ask(ask, to, at, question) => {
                    self.world.calls += 1;
                    let call = CallId(self.world.calls);
                    let peer = (1..=3).find(|peer| address(*peer) == at).unwrap();
                    self.asks.insert(call, (member, ask));
                    self.due.push((now, peer, Due::Event(Event::PeerRequest(call, to, *question))));
                    self.due.push((timeout, member, Due::Timeout(ask)));
                }
                Effect::PeerReply(call, said) => {
                    if let Some((asker, ask)) = self.asks.remove(&call) {
                        self.due.push((
                            now,
                            asker,
                            Due::Event(Event::PeerResponse(ask, Ok(*said))),
                        ));
                    }
                }
                Effect::Reply(call, answer) => {
                    drop(self.world.answers.insert((member, call), *answer));
                }
                Effect::Core(_) | Effect::Stop(_) => {}
            }
        }
    }

    fn advance(&mut self) {
        let now = self.world.now + Millis(10);
        self.world.now = now;
        (1..=3).for_each(|member| self.step(member, Event::Tick));
        for (_, member, due) in Vec::from_iter(self.due.extract_if(.., |(at, ..)| *at <= now)) {
            match due {
                Due::Event(event) => self.step(member, event),
                Due::Timeout(ask) => {
                    if self.asks.extract_if(.., |_, open| *open == (member, ask)).count() > 0 {
                        self.step(member, Event::PeerResponse(ask, Err(Silence::Timeout)));
                    }
                }
            }
        }
    }
}

#[test]
fn servers_with_slow_disks_elect_a_leader_and_decide() {
    for delays in [[1_400, 1_400], [0, 700], [700, 0]] {
        let mut world = World::new(3);
        world.wait(LONG);
        assert_eq!(world.leaders(), [1]);
        world.registry_members.remove(&1);
        let deadline = world.now + Millis(15_000);
        let mut slow = SlowWorld {
            world,
            delays: BTreeMap::from([(2, Millis(delays[0])), (3, Millis(delays[1]))]),
            busy_until: BTreeMap::new(),
            due: Vec::new(),
            asks: BTreeMap::new(),
        };
        let is_done = |answer: &RegistryResponse| matches!(answer, RegistryResponse::Set(Ok(_)));
        while !slow.world.answers.values().any(is_done) {
            assert!(slow.world.now < deadline, "no decision with delays of {delays:?} ms");
            slow.advance();
            for leader in slow.world.leaders() {
                slow.world.calls += 1;
                slow.step(leader, Event::Call(CallId(slow.world.calls), set("70ms")));
            }
        }
    }
}
