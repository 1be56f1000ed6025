//! What the simulator sees of relocations.

use crate::keyspaces::relocation::Phase;
use crate::policy::Policy;
use crate::topology::Topology;

/// A relocation as one node's catalog has it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RelocationState<'a> {
    /// Unique in the cluster.
    pub id: u64,
    /// The catalog revision of its last transition.
    pub version: u64,
    /// `alter`, `split`, `merge`, `adopt` or `keep`.
    pub purpose: &'static str,
    /// The policy of its first source, while that exists.
    pub from: Option<&'a Policy>,
    /// The policy of its targets.
    pub to: &'a Policy,
    /// Whether the sources hold clients' commands.
    pub is_fenced: bool,
    /// Whether keys are routed to the targets.
    pub is_switched: bool,
    /// How often it has started over with fresh targets.
    pub restarts: u32,
}

impl Topology {
    /// The relocations in progress.
    pub fn relocation_states(&self) -> impl Iterator<Item = RelocationState<'_>> {
        self.relocations().iter().map(|relocation| RelocationState {
            id: relocation.id,
            version: relocation.version,
            purpose: relocation.purpose.name(),
            from: self.group(relocation.sources[0]).map(|source| &source.policy),
            to: &relocation.policy,
            is_fenced: relocation.phase == Phase::Fenced,
            is_switched: relocation.is_switched(),
            restarts: relocation.restarts,
        })
    }
}
