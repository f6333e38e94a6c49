//! The processor time of a write with seven nodes, and with three.

use std::sync::Arc;

use anyhow::Result;
use serde::Serialize;

use crate::data::{Data, Filling, fill};
use crate::load::{Action, Load, Times, drive};
use crate::sample::Sample;
use crate::store::Store;
use crate::stores::quorate::{Quorate, Setup};
use crate::testbed::Testbed;

/// The cluster sizes to compare.
pub(crate) const FEW: usize = 3;
pub(crate) const MANY: usize = 7;

/// The results of 64 writing clients on a cluster of `nodes` nodes.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Nodes {
    pub(crate) nodes: usize,
    pub(crate) sample: Sample,
}

pub(crate) async fn measure(
    testbed: &Testbed,
    data: &Arc<Data>,
    times: Times,
    nodes: usize,
    round: u32,
) -> Result<Nodes> {
    let mut store = Quorate::start_with(testbed, Setup { nodes, ..Setup::default() }).await?;
    fill(&store, data, Filling::Separate).await?;
    let measured = drive(&mut store, data, Load::separate(Action::Write), times).await?;
    Ok(Nodes { nodes, sample: Sample::new(Quorate::NAME, super::NODES, round, measured) })
}
