//! The source node for the scripts: a real node driver with an in-memory log.

use bytes::BytesMut;
use quorate_golden_scripts::{Args, ScriptResult, directory, parse};
use quorate_protocol::access::AccessChange;
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry::{Entry, decode_frames};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Index, NodeId};
use quorate_protocol::rpc::kv::ObserverReport;
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::source::{Followed, Offer, SourceRequest, SourceResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::View;
use quorate_store::Store;

use crate::core::replica::Recovered;
use crate::core::{Core, NodeIdentity};
use crate::driver::{
    CallId, Driver, InitialState, Input, LogJob, Output, PART_BYTES, Probe, Request, Response,
};
use crate::log::epoch_index::EpochIndex;
use crate::log::{LogState, Meta};

pub(super) const NO_ENTRIES: &str = "no more entries";

const ME: NodeId = NodeId(2);

pub(super) struct Unwatched;

impl Probe for Unwatched {}

pub(super) struct TestSource {
    driver: Driver,
    entries: Vec<Entry>,
}

impl TestSource {
    /// Creates a node at which this observer has checked in.
    pub(super) fn new(args: &mut Args<'_>, report: ObserverReport) -> ScriptResult<Self> {
        let ids = entry_ids(args)?;
        let last = *ids.last().ok_or("a source has entries")?;
        let applied = args.key("committed")?.unwrap_or(last);
        let base: EntryId = args.key("base")?.unwrap_or_default();
        let cluster = ClusterId(args.key("cluster")?.unwrap_or(7));
        let coordinator = args.key("coordinator")?.unwrap_or(NodeId(1));
        let members = [NodeId(1), ME].into_iter().collect();
        let view = View { epoch: last.epoch, coordinator, members };
        let entries = entries(&ids, args)?;

        let mut store = Store::new();
        let mut epochs = EpochIndex::empty(base);
        for entry in &entries {
            if entry.id <= applied {
                store.apply(entry.clone());
            }
            if entry.id > base {
                epochs.extend(entry.id);
            }
        }
        let meta = Meta { durable_applied: applied, ..Meta::default() };
        let found = Recovered { log: LogState { meta, epochs }, applied, needs_snapshot: false };
        let myself = NodeIdentity {
            address: "host2".to_owned(),
            public_address: None,
            disk_id: DiskId(2),
            identity: Some((cluster, ME)),
            certificate: None,
        };
        let initial = InitialState {
            node: Core::new(myself, Settings::default(), found),
            store,
            state_bytes_max: u64::MAX,
            log_bytes: 0,
            part_bytes: if args.flag("small-pages") { 1 } else { PART_BYTES },
            supported_version: 3,
            transfers_from: 0,
        };
        let registered = Registered {
            cluster,
            node: ME,
            settings: Settings::default(),
            nodes: directory(&view.members),
            newest: view.promise(),
            active: Some(view),
            lost_data: false,
        };
        let mut source = Self { driver: Driver::new(Moment(0), initial), entries };
        source.driver.take(Moment(0), Input::Registered(Box::new(registered)), &mut Unwatched);
        source.answer(SourceRequest::CheckIn { report });
        Ok(source)
    }

    /// Runs the node until it has answered.
    pub(super) fn answer(&mut self, request: SourceRequest) -> SourceResponse {
        let request = Request::Source(request);
        let mut now = self.driver.now();
        let mut input = Input::Request { call: CallId(1), request, deadline: now };
        loop {
            self.driver.take(now, std::mem::replace(&mut input, Input::Tick), &mut Unwatched);
            for output in self.driver.outputs() {
                match output {
                    Output::Answer { response: Response::Source(response), .. } => return response,
                    Output::Log(LogJob::Read { after, then, .. }) => {
                        let mut batch = BytesMut::new();
                        for entry in self.entries.iter().filter(|entry| entry.id.index > after) {
                            entry.encode(&mut batch);
                        }
                        input = Input::LogRead { then, batch: Some(batch.freeze()) };
                    }
                    _ => {}
                }
            }
            now = now + Millis(10);
        }
    }
}

/// Parses arguments such as `1.1..1.3 2.4`.
fn entry_ids(args: &mut Args<'_>) -> ScriptResult<Vec<EntryId>> {
    let mut ids = Vec::new();
    while let Some(run) = args.word() {
        let (first, last) = run.split_once("..").unwrap_or((run, run));
        let (first, last): (EntryId, EntryId) = (parse(first)?, parse(last)?);
        ids.extend((first.index.0..=last.index.0).map(|it| EntryId { index: Index(it), ..first }));
    }
    Ok(ids)
}

fn entries(ids: &[EntryId], args: &mut Args<'_>) -> ScriptResult<Vec<Entry>> {
    let raise = args.key("raise")?;
    let prefix = args.text("prefix").unwrap_or_default();
    let access: Option<EntryId> = args.key("access")?;
    let entry = |(prev, id): (&EntryId, &EntryId)| {
        let command = if Some(*id) == raise {
            Command::RaiseVersion { to: 3 }
        } else if access.is_some_and(|first| *id >= first) {
            let role = format!("role{}", id.index.0).parse().unwrap();
            Command::Access(vec![AccessChange::AddRole { role }])
        } else if prev.epoch == id.epoch {
            Command::Txn(Txn::put("k", format!("{prefix}{id}").as_str()))
        } else {
            Command::Barrier
        };
        Entry::of(*id, command)
    };
    Ok([EntryId::ZERO].iter().chain(ids).zip(ids).map(entry).collect())
}

/// Returns a short description of a response.
pub(super) fn describe(answer: &SourceResponse) -> String {
    match answer {
        SourceResponse::Follow(Ok(Followed { offer, source, .. })) => match offer {
            Offer::Entries(batch) if batch.is_empty() => NO_ENTRIES.to_owned(),
            Offer::Entries(batch) => {
                let ids = decode_frames(batch).map(|frame| frame.unwrap().entry.id.to_string());
                format!("entries {}", ids.collect::<Vec<_>>().join(" "))
            }
            Offer::Nothing => format!("its log lacks that position; it is at {}", source.applied),
            Offer::Differs => format!("that position differs; it is at {}", source.applied),
        },
        SourceResponse::Open(Ok((_, at))) => format!("a snapshot of {}", at.applied),
        SourceResponse::Page(Ok(page)) if page.is_last => "the last page".to_owned(),
        SourceResponse::Page(Ok(_)) => "a page".to_owned(),
        other => format!("{other:?}"),
    }
}
