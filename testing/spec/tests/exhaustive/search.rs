//! Runs the model checker.

use std::fmt::Debug;
use std::hash::{BuildHasher, Hash, Hasher};
use std::time::Instant;

use quorate_spec::Reason;
use stateright::{Checker, HasDiscoveries, Model, Property};

/// A specification with bounds that make it finite.
pub(crate) trait Bounded: Clone + Debug + PartialEq + Send + Sync + 'static {
    type State: Clone + Debug + PartialEq + Send + Sync + 'static;
    /// One or several actions.
    type Move: Clone + Debug + PartialEq;

    fn start(&self) -> Self::State;
    /// Offers all moves within the bounds. Those that the specification does not allow are ignored.
    fn moves(&self, state: &Self::State, offer: &mut Vec<Self::Move>);
    fn play(state: &Self::State, next: &Self::Move) -> Option<Self::State>;
    fn machines(state: &Self::State) -> usize;
    /// Hashes the variables that mention no machine.
    fn hash_globals(state: &Self::State, hasher: &mut impl Hasher);
    /// Hashes all other facts about one machine, but not its number.
    fn hash_machine(state: &Self::State, machine: usize, hasher: &mut impl Hasher);
    fn check(state: &Self::State) -> Result<(), Reason>;
    /// Whether a state has used up the bounds. Some state must, or the search would prove less than it claims.
    fn is_at_bounds(&self, state: &Self::State) -> bool;
}

struct Search<B>(B);

/// A state whose hash does not depend on the numbering of the machines. The checker tells states apart by their hashes,
/// so it explores only one of each group of symmetric states.
#[derive(Clone, Debug, PartialEq)]
struct Symmetric<B: Bounded>(B::State);

impl<B: Bounded> Hash for Symmetric<B> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        B::hash_globals(&self.0, hasher);
        let hash_of = |machine| {
            let mut own = ahash::RandomState::with_seeds(1, 2, 3, 4).build_hasher();
            B::hash_machine(&self.0, machine, &mut own);
            own.finish()
        };
        (0..B::machines(&self.0)).map(hash_of).fold(0, u64::wrapping_add).hash(hasher);
    }
}

impl<B: Bounded> Model for Search<B> {
    type State = Symmetric<B>;
    type Action = B::Move;

    fn init_states(&self) -> Vec<Self::State> {
        vec![Symmetric(self.0.start())]
    }

    fn actions(&self, state: &Self::State, actions: &mut Vec<B::Move>) {
        self.0.moves(&state.0, actions);
    }

    fn next_state(&self, state: &Self::State, action: B::Move) -> Option<Self::State> {
        B::play(&state.0, &action).map(Symmetric)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("invariants", |_, state: &Self::State| B::check(&state.0).is_ok()),
            Property::sometimes("bounds", |search: &Self, state: &Self::State| {
                search.0.is_at_bounds(&state.0)
            }),
        ]
    }
}

pub(crate) fn is_long() -> bool {
    std::env::var("QUORATE_SPEC").is_ok_and(|it| it == "long")
}

/// Returns an invariant that a reachable state violates, and prints the moves that lead there.
pub(crate) fn violation<B: Bounded>(bounded: B) -> Option<Reason> {
    let name = format!("{bounded:?}");
    let begun = Instant::now();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let builder = Search(bounded).checker().threads(threads);
    let checker = builder.finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
    println!("{name}: {} states in {:.0?}", checker.unique_state_count(), begun.elapsed());
    let Some(path) = checker.discovery("invariants") else {
        assert!(checker.discovery("bounds").is_some(), "{name} never reaches its bounds");
        return None;
    };
    let violated = B::check(&path.last_state().0).expect_err("it is a counterexample");
    let moves = path.into_actions();
    println!("  {violated}, after:");
    moves.iter().for_each(|next| println!("    {next:?}"));
    Some(violated)
}
