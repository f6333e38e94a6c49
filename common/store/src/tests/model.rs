//! Random commands against a naive model: a list of all versions of all keys, searched from the end.

use proptest::prelude::*;
use quorate_protocol::command::{
    Answer, Command, CommandError, Compare, Delete, Get, GetResult, Item, Lifetime, Operation,
    OperationResult, Publish, Put, Range, Relation, Target, Txn, TxnResult, WatchPosition,
    WatchScope,
};
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClientId, Index, LeaseId, RequestNumber, Revision};
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::time::{Millis, Timestamp};

use crate::snapshot::{Part, SavedRecord};
use crate::{ApplyResult, Loading, Store};

const KEYS: [&str; 5] = ["a", "b", "ba", "c", "d"];

/// One version of a key, valid from revision `from` on, or an event.
#[derive(Clone, Debug)]
struct Held {
    from: Revision,
    key: Key,
    item: Option<Item>,
    is_event: bool,
}

#[derive(Clone, Debug)]
struct Model {
    entry_ids: Vec<Held>,
    revision: Revision,
    oldest: Revision,
    leases: Vec<LeaseId>,
    /// The time of the command that is applied.
    time: Timestamp,
}

impl Model {
    /// The versions of a key, the newest first.
    fn versions(&self, key: &Key) -> impl Iterator<Item = &Held> {
        self.entry_ids.iter().rev().filter(move |it| it.key == *key && !it.is_event)
    }

    fn at(&self, key: &Key, revision: Revision) -> Option<Item> {
        let found = self.versions(key).find(|it| it.from <= revision);
        found.and_then(|it| it.item.clone())
    }

    fn range(&self, range: &Range, revision: Revision) -> Vec<Item> {
        let keys = KEYS.into_iter().map(Key::from).filter(|key| range.contains(key));
        keys.filter_map(|key| self.at(&key, revision)).collect()
    }

    fn holds(&self, Compare { range, relation, target }: &Compare) -> bool {
        let is_so = |item: Option<&Item>| {
            let number = |of: fn(&Item) -> u64| item.map_or(0, of);
            let order = match target {
                Target::Unchanged(_) | Target::Number(_) => {
                    unreachable!("the model has no such condition")
                }
                Target::Created(it) => number(|item| item.created.0).cmp(&it.0),
                Target::Modified(it) => number(|item| item.modified.0).cmp(&it.0),
                Target::Changes(it) => number(|item| item.changes).cmp(it),
                Target::Lease(it) => number(|item| item.lease.0).cmp(&it.0),
                Target::Value(it) => match item {
                    Some(item) => item.value.cmp(it),
                    None => return false,
                },
            };
            match relation {
                Relation::Equal => order.is_eq(),
                Relation::NotEqual => order.is_ne(),
                Relation::Less => order.is_lt(),
                Relation::Greater => order.is_gt(),
            }
        };
        let items = self.range(range, self.revision);
        if items.is_empty() { is_so(None) } else { items.iter().all(|item| is_so(Some(item))) }
    }

    fn get(&self, get: &Get, now: Revision) -> Result<GetResult, CommandError> {
        let at = get.at.unwrap_or(now);
        if get.at.is_some_and(|at| at > self.revision) {
            return Err(CommandError::Future { newest: self.revision });
        }
        if at < self.oldest {
            return Err(CommandError::Compacted { oldest: self.oldest });
        }
        let mut items = self.range(&get.range, at);
        if get.reverse {
            items.reverse();
        }
        let count = items.len();
        items.truncate(get.limit.map_or(usize::MAX, |limit| limit as usize));
        if get.keys_only {
            for item in &mut items {
                item.value = Value::default();
                item.headers = Headers::default();
            }
        }
        let more = items.len() < count;
        Ok(GetResult { items, more, count: get.count.then_some(count as u64), next: None })
    }

    fn change(&mut self, key: &Key, item: Option<Item>) -> Result<(), CommandError> {
        let from = self.revision.next();
        if self.versions(key).any(|it| it.from == from) {
            return Err(CommandError::ChangedTwice { key: key.clone() });
        }
        self.entry_ids.push(Held { from, key: key.clone(), item, is_event: false });
        Ok(())
    }

    /// Runs a transaction. All conditions are evaluated against `before`, the model before the transaction's first
    /// change.
    fn run(&mut self, txn: &Txn, before: &Self) -> Result<TxnResult, CommandError> {
        let succeeded = txn.compares.iter().all(|compare| before.holds(compare));
        let now = self.revision.next();
        let mut results = Vec::new();
        for operation in if succeeded { &txn.then } else { &txn.otherwise } {
            results.push(match operation {
                Operation::Get(get) => OperationResult::Get(self.get(get, now)?),
                Operation::Put(put) => self.put(put)?,
                Operation::Publish(event) => self.publish(event.clone()),
                Operation::SetCursor(_) | Operation::RemoveCursor(_) | Operation::Add(_) => {
                    unreachable!("the scripts test these")
                }
                Operation::Delete(Delete { range, previous }) => {
                    let items = self.range(range, now);
                    for item in &items {
                        self.change(&item.key, None)?;
                    }
                    let count = items.len() as u64;
                    OperationResult::Delete {
                        count,
                        previous: if *previous { items } else { Vec::new() },
                    }
                }
                Operation::Txn(nested) => {
                    let TxnResult { succeeded, results, .. } = self.run(nested, before)?;
                    OperationResult::Txn { succeeded, results }
                }
            });
        }
        Ok(TxnResult { revision: Revision(0), succeeded, results })
    }

    fn publish(&mut self, Publish { key, value, headers }: Publish) -> OperationResult {
        let from = self.revision.next();
        let item = Item {
            key: key.clone(),
            value,
            headers,
            created: from,
            modified: from,
            changes: 1,
            lease: LeaseId::NONE,
            ttl: None,
            time: self.time,
        };
        self.entry_ids.push(Held { from, key, item: Some(item), is_event: true });
        OperationResult::Publish
    }

    fn put(&mut self, put: &Put) -> Result<OperationResult, CommandError> {
        let key = &put.key;
        let now = self.revision.next();
        if self.versions(key).any(|it| it.from == now) {
            return Err(CommandError::ChangedTwice { key: key.clone() });
        }
        let before = self.at(key, now);
        let no_key = || CommandError::NoKey { key: key.clone() };
        let (value, headers) = match &put.value {
            Some(value) => (value.clone(), put.headers.clone()),
            None => before.clone().map(|it| (it.value, it.headers)).ok_or_else(no_key)?,
        };
        let lease = match put.lifetime {
            Lifetime::Lease(lease) => lease,
            Lifetime::Ttl(_) => unreachable!("the scripts test these"),
            Lifetime::Unchanged => before.as_ref().ok_or_else(no_key)?.lease,
        };
        if lease != LeaseId::NONE && !self.leases.contains(&lease) {
            return Err(CommandError::NoLease { lease });
        }
        let created = before.as_ref().map_or(now, |it| it.created);
        let changes = before.as_ref().map_or(0, |it| it.changes) + 1;
        let time = self.time;
        let item = Item {
            key: key.clone(),
            value,
            headers,
            created,
            modified: now,
            changes,
            lease,
            ttl: None,
            time,
        };
        self.change(key, Some(item))?;
        Ok(OperationResult::Put { previous: before.filter(|_| put.previous).map(Box::new) })
    }

    fn apply(&mut self, command: &Command) -> Answer {
        let before = self.clone();
        let answer = match command {
            Command::Shard(_) => unreachable!("the model is of one cluster"),
            Command::Txn(txn) => match self.run(txn, &before) {
                Ok(result) => Answer::Txn(result),
                Err(failure) => {
                    *self = before;
                    return Answer::Failed(failure);
                }
            },
            Command::Grant { lease, .. } if self.leases.contains(lease) => {
                return Answer::Failed(CommandError::LeaseExists { lease: *lease });
            }
            Command::Grant { lease, .. } => {
                self.leases.push(*lease);
                return Answer::Done;
            }
            Command::Revoke { lease, .. } if !self.leases.contains(lease) => {
                return Answer::Failed(CommandError::NoLease { lease: *lease });
            }
            Command::Revoke { lease, .. } => {
                self.leases.retain(|it| it != lease);
                let items = self.range(&Range::all(), self.revision);
                let items: Vec<_> = items.iter().filter(|item| item.lease == *lease).collect();
                for item in &items {
                    self.change(&item.key, None).unwrap();
                }
                let done =
                    OperationResult::Delete { count: items.len() as u64, previous: Vec::new() };
                Answer::Txn(TxnResult {
                    revision: Revision(0),
                    succeeded: true,
                    results: vec![done],
                })
            }
            Command::Compact { revision } | Command::Shrink { revision } => {
                self.oldest = self.oldest.max(*revision).min(self.revision);
                return Answer::Done;
            }
            Command::Barrier
            | Command::Access(_)
            | Command::Purge(_)
            | Command::Layer { .. }
            | Command::RaiseVersion { .. }
            | Command::SkipTo { .. } => {
                unreachable!("the scripts test these")
            }
        };
        if self.entry_ids.len() > before.entry_ids.len() {
            self.revision = self.revision.next();
        }
        match answer {
            Answer::Txn(result) => Answer::Txn(TxnResult { revision: self.revision, ..result }),
            other => other,
        }
    }
}

fn key() -> impl Strategy<Value = Key> {
    prop::sample::select(&KEYS[..]).prop_map(Key::from)
}

fn range() -> impl Strategy<Value = Range> {
    prop_oneof![
        3 => key().prop_map(Range::Key),
        1 => (key(), prop::option::of(key())).prop_map(|(from, to)| Range::Span(from, to)),
        1 => key().prop_map(|key| Range::prefix(&key)),
    ]
}

fn value() -> impl Strategy<Value = Value> {
    prop::sample::select(&["1", "2", "3"][..]).prop_map(Value::from)
}

fn headers() -> impl Strategy<Value = Headers> {
    prop::sample::select(&["", "", "x", "y"][..]).prop_map(|it| it.as_bytes().to_vec().into())
}

fn lease() -> impl Strategy<Value = LeaseId> {
    (0..3u64).prop_map(LeaseId)
}

fn revision() -> impl Strategy<Value = Revision> {
    (0..12u64).prop_map(Revision)
}

fn compare() -> impl Strategy<Value = Compare> {
    let relation = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater];
    let target = prop_oneof![
        revision().prop_map(Target::Created),
        revision().prop_map(Target::Modified),
        (0..4u64).prop_map(Target::Changes),
        lease().prop_map(Target::Lease),
        value().prop_map(Target::Value),
    ];
    (range(), prop::sample::select(relation.to_vec()), target)
        .prop_map(|(range, relation, target)| Compare { range, relation, target })
}

fn get() -> impl Strategy<Value = Get> {
    let flags = any::<(bool, bool, bool)>();
    (range(), prop::option::weighted(0.3, revision()), prop::option::weighted(0.3, 0..4u32), flags)
        .prop_map(|(range, at, limit, (reverse, keys_only, count))| Get {
            range,
            at,
            limit,
            bytes_max: None,
            reverse,
            keys_only,
            count,
            system: false,
        })
}

fn operation() -> impl Strategy<Value = Operation> {
    let content = (prop::option::weighted(0.9, value()), headers());
    let put = (key(), content, prop::option::of(lease()), any::<bool>()).prop_map(
        |(key, (value, headers), lease, previous)| {
            let lifetime = lease.map_or(Lifetime::Unchanged, Lifetime::Lease);
            Operation::Put(Put { key, value, headers, lifetime, previous })
        },
    );
    let publish = (key(), value(), headers())
        .prop_map(|(key, value, headers)| Operation::Publish(Publish { key, value, headers }));
    let delete = (range(), any::<bool>())
        .prop_map(|(range, previous)| Operation::Delete(Delete { range, previous }));
    prop_oneof![4 => put, 2 => publish, 1 => delete, 2 => get().prop_map(Operation::Get)]
}

fn txn() -> impl Strategy<Value = Txn> {
    let branches = |operation: BoxedStrategy<Operation>| {
        (
            prop::collection::vec(compare(), 0..3),
            prop::collection::vec(operation.clone(), 0..4),
            prop::collection::vec(operation, 0..3),
        )
            .prop_map(|(compares, then, otherwise)| Txn { compares, then, otherwise })
    };
    let nested = branches(operation().boxed()).prop_map(|txn| Operation::Txn(Box::new(txn)));
    branches(prop_oneof![8 => operation(), 1 => nested].boxed())
}

fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        12 => txn().prop_map(Command::Txn),
        2 => (1..3u64).prop_map(|id| Command::Grant { lease: LeaseId(id), ttl: Millis(9), key: None }),
        1 => (1..3u64).prop_map(|id| Command::Revoke { lease: LeaseId(id), granted_at: None, key: None }),
        1 => revision().prop_map(|revision| Command::Compact { revision }),
    ]
}

/// Everything a store holds, as the parts of a snapshot.
fn dump(store: &mut Store) -> Vec<u8> {
    let id = store.snapshot().unwrap();
    let mut bytes = Vec::new();
    while let Some(part) = store.part(id, 200) {
        part.encode(&mut bytes);
    }
    bytes
}

fn load(bytes: &[u8]) -> Store {
    let mut loading = Loading::default();
    for piece in bytes.chunks(37) {
        loading.take(piece).unwrap();
    }
    loading.finish().unwrap()
}

/// The store that such a snapshot describes would leave the record out of its own snapshots.
#[test]
fn a_snapshot_with_a_record_that_is_newer_than_its_history_is_refused() {
    let mut store = Store::new();
    store.apply(Entry::of(EntryId::new(1, 1), Command::Txn(Txn::put("a", "b")))).unwrap();
    let record = store.records.get(&"a".into()).unwrap().clone();
    let id = store.snapshot().unwrap();
    let head = store.part(id, 1).unwrap();
    let mut bytes = Vec::new();
    for part in [head, Part::Records(vec![("a".into(), SavedRecord::Whole(record))]), Part::End] {
        part.encode(&mut bytes);
    }
    let refusal = Loading::default().take(&bytes).unwrap_err();
    assert_eq!(refusal.to_string(), "part 1: a record contradicts the history");
}

#[test]
fn a_snapshot_whose_history_goes_back_is_refused() {
    let mut store = Store::new();
    for (index, key) in [(1, "a"), (2, "b")] {
        store.apply(Entry::of(EntryId::new(1, index), Command::Txn(Txn::put(key, "v")))).unwrap();
    }
    let id = store.snapshot().unwrap();
    let mut bytes = Vec::new();
    while let Some(mut part) = store.part(id, 1_000) {
        if let Part::Changes(changes) = &mut part
            && let Some(first) = changes.first_mut()
        {
            first.revision = Revision(47);
        }
        part.encode(&mut bytes);
    }
    let refusal = Loading::default().take(&bytes).unwrap_err().to_string();
    assert!(refusal.ends_with("the revisions in its history are out of order"), "{refusal}");
}

/// A second head would renumber the history. A lease that follows its records would not know its keys.
#[test]
fn a_snapshot_whose_parts_are_out_of_order_is_refused() {
    let mut store = Store::new();
    let id = store.snapshot().unwrap();
    let head = store.part(id, 1).unwrap();
    let refusal = |parts: &[Part]| {
        let mut bytes = Vec::new();
        parts.iter().for_each(|part| part.encode(&mut bytes));
        Loading::default().take(&bytes).unwrap_err().to_string()
    };
    assert_eq!(refusal(&[Part::End]), "part 0: it is out of order");
    assert_eq!(refusal(&[head.clone(), head.clone()]), "part 1: it is out of order");
    assert_eq!(refusal(&[head.clone(), Part::End, Part::End]), "part 2: it is out of order");
    let late_leases = [head, Part::Records(Vec::new()), Part::Leases(Vec::new())];
    assert_eq!(refusal(&late_leases), "part 2: it is out of order");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, ..ProptestConfig::default() })]

    /// Checks three properties. Every result matches the model. Every retained revision can be read and watched. A
    /// snapshot keeps the state from when it was opened, even if commands run while it is read.
    #[test]
    fn a_store_matches_the_model(
        commands in prop::collection::vec((command(), 0..4usize), 1..24),
        snapshot_at in 0..12usize,
    ) {
        let revision = Revision(1);
        let time = Timestamp(0);
        let mut model =
            Model { entry_ids: Vec::new(), revision, oldest: revision, leases: Vec::new(), time };
        let mut store = Store::new();
        // A snapshot that is read a few parts at a time while commands run. The tuple holds its id, the bytes read so
        // far, and the expected bytes.
        let mut slow = None;
        for (at, (command, parts)) in commands.into_iter().enumerate() {
            if at == snapshot_at {
                let id = store.snapshot().unwrap();
                slow = Some((id, Vec::new(), dump(&mut store)));
            }
            let entry_id = EntryId::new(1, at as u64 + 1);
            model.time = Timestamp(at as u64);
            let entry = Entry { time: model.time, ..Entry::of(entry_id, command.clone()) };
            let result = store.apply(entry).unwrap();
            let ApplyResult::Answer(answered) = result else { panic!("{result:?}") };
            prop_assert_eq!(&answered.answer, &model.apply(&command), "{:?}", command);
            if let Some((id, bytes, _)) = &mut slow {
                (0..parts).map_while(|_| store.part(*id, 1)).for_each(|part| part.encode(bytes));
            }
        }
        for at in model.oldest.0..=model.revision.0 {
            let get = Get { at: Some(Revision(at)), ..Get::of(Range::all()) };
            let Answer::Txn(result) = store.read(&Txn::of([Operation::Get(get)])) else {
                panic!("it is kept");
            };
            let OperationResult::Get(got) = &result.results[0] else { panic!("{result:?}") };
            prop_assert_eq!(&got.items, &model.range(&Range::all(), Revision(at)));
        }
        for scope in [WatchScope::Changes, WatchScope::Events] {
            let mut at = WatchPosition { revision: model.oldest, changes: 0 };
            let mut seen = Vec::new();
            while at.revision < model.revision {
                let (changes, next) = store.changes_after(at, (&Range::all(), scope), 1).unwrap();
                prop_assert!(next > at);
                at = next;
                seen.extend(changes.into_iter().map(|it| (it.revision, it.key, it.item, it.is_event)));
            }
            let kept = model.entry_ids.iter().filter(|it| it.from > model.oldest);
            let expected = kept.filter(|it| scope == WatchScope::Events || !it.is_event);
            let expected: Vec<_> =
                expected.map(|it| (it.from, it.key.clone(), it.item.clone(), it.is_event)).collect();
            prop_assert_eq!(seen, expected);
        }
        if let Some((id, mut bytes, then)) = slow {
            while let Some(part) = store.part(id, 1) {
                part.encode(&mut bytes);
            }
            prop_assert_eq!(dump(&mut load(&bytes)), dump(&mut load(&then)));
        }
        let now = dump(&mut store);
        prop_assert!(!store.is_damaged());
        prop_assert_eq!(dump(&mut load(&now)), now);
    }

    /// However often and late a request is repeated, it is executed once and gets the same answer.
    #[test]
    fn a_request_is_executed_once(
        requests in prop::collection::vec((0..3u128, 0..6u64, 0..3u64), 1..60),
    ) {
        let mut store = Store::new();
        let mut seen = std::collections::BTreeMap::new();
        for (at, (client, request, behind)) in requests.into_iter().enumerate() {
            let done = RequestNumber(request.saturating_sub(behind));
            let client = ClientId(client);
            let request = RequestNumber(request);
            let start_index = Index(0);
            let token = Token { client, request, done, start_index };
            let txn = Txn::put("count", at.to_string());
            let entry_id = EntryId::new(1, at as u64 + 1);
            let entry = Entry { token: Some(token), ..Entry::of(entry_id, Command::Txn(txn)) };
            match store.apply(entry).unwrap() {
                ApplyResult::Answer(answered) => {
                    let first = seen.entry((client, request)).or_insert_with(|| answered.clone());
                    prop_assert_eq!(first, &answered);
                }
                ApplyResult::Outdated => {}
                other => panic!("{other:?}"),
            }
        }
        prop_assert_eq!(store.revision().0, seen.len() as u64 + 1);
    }
}
