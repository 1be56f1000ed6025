//! Greedy replica placement by weight and failure domain.

use alloc::vec::Vec;
use core::fmt;

use keypact_protocol::NodeId;

use crate::member::Member;

/// An indivisible unit of placement, such as a slot or a slice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unit {
    /// The unit's load in any consistent measure, such as keys or bytes. Only [`even_out`] uses it.
    pub size: u64,
    /// The current replicas, owner first. Empty for a unit that is not placed yet.
    pub replicas: Vec<NodeId>,
}

/// Why no placement exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlacementError {
    /// Members with a nonzero weight occupy fewer hosts than the replication factor.
    TooFewHosts {
        /// The number of eligible hosts.
        hosts: usize,
        /// The requested replication factor.
        replicas: usize,
    },
    /// This node appears twice in the member list.
    MemberTwice(NodeId),
    /// The replication factor is 0.
    NoReplicas,
}

impl fmt::Display for PlacementError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlacementError::TooFewHosts { hosts, replicas } => {
                write!(f, "{replicas} replicas need as many hosts; there are {hosts}")
            }
            PlacementError::MemberTwice(node) => write!(f, "{node} is in the list twice"),
            PlacementError::NoReplicas => f.write_str("a unit needs at least one replica"),
        }
    }
}

impl core::error::Error for PlacementError {}

/// The members with a nonzero weight, sorted by node, and their current and target loads. The functions below
/// identify a member by its index here.
struct Loads<'a> {
    members: Vec<&'a Member>,
    /// For each member, the total size of the replicas assigned to it.
    held: Vec<u64>,
    /// For each member, its target for `held`.
    quota: Vec<u64>,
    zones: usize,
}

impl<'a> Loads<'a> {
    fn new(members: &'a [Member], replicas: usize) -> Result<Loads<'a>, PlacementError> {
        if replicas == 0 {
            return Err(PlacementError::NoReplicas);
        }
        let mut names: Vec<NodeId> = members.iter().map(|member| member.node).collect();
        names.sort_unstable();
        if let Some(pair) = names.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(PlacementError::MemberTwice(pair[0]));
        }
        let mut eligible: Vec<&Member> = members.iter().filter(|member| member.weight > 0).collect();
        eligible.sort_unstable_by_key(|member| member.node);
        let mut hosts: Vec<_> = eligible.iter().map(|member| member.domain).collect();
        hosts.sort_unstable();
        hosts.dedup();
        if hosts.len() < replicas {
            return Err(PlacementError::TooFewHosts { hosts: hosts.len(), replicas });
        }
        let mut zones: Vec<u32> = hosts.iter().map(|domain| domain.zone).collect();
        zones.dedup();
        let count = eligible.len();
        Ok(Loads {
            members: eligible,
            held: alloc::vec![0; count],
            quota: alloc::vec![0; count],
            zones: zones.len(),
        })
    }

    fn index(&self, node: NodeId) -> Option<usize> {
        self.members.binary_search_by_key(&node, |member| member.node).ok()
    }

    /// Returns, for each unit, the current replicas that satisfy the constraints, and adds them to `held`.
    fn keep(&mut self, units: &[Unit], replicas: usize, sizes: &[u64]) -> Vec<Vec<usize>> {
        assert!(units.len() == sizes.len(), "each unit has a size");
        let mut placed = Vec::with_capacity(units.len());
        for (unit, size) in units.iter().zip(sizes) {
            let mut kept: Vec<usize> = Vec::with_capacity(replicas);
            for node in &unit.replicas {
                let Some(at) = self.index(*node) else { continue };
                if kept.len() < replicas && self.fits(at, &kept, replicas) {
                    kept.push(at);
                    self.held[at] += size;
                }
            }
            assert!(kept.len() <= replicas, "the replication factor is not exceeded");
            placed.push(kept);
        }
        placed
    }

    /// Divides `total` among the members by weight. The rounding remainder goes to the most overloaded
    /// members, which minimizes movement.
    fn set_quotas(&mut self, total: u64) {
        let weights: u64 = self.members.iter().map(|member| u64::from(member.weight)).sum();
        for (quota, member) in self.quota.iter_mut().zip(&self.members) {
            *quota = (u128::from(total) * u128::from(member.weight) / u128::from(weights)) as u64;
        }
        let left = total - self.quota.iter().sum::<u64>();
        let mut order: Vec<usize> = (0..self.members.len()).collect();
        order.sort_by_key(|at| (core::cmp::Reverse(self.held[*at].saturating_sub(self.quota[*at])), *at));
        assert!(left <= order.len() as u64, "rounding down loses less than one each");
        for at in order.into_iter().take(left as usize) {
            self.quota[at] += 1;
        }
        assert!(self.quota.iter().sum::<u64>() == total, "the quotas sum to the total");
    }

    /// Returns whether member `at` may join `chosen`: its host must be unused, and its zone must have fewer
    /// than `ceil(replicas / zones)` of the replicas.
    fn fits(&self, at: usize, chosen: &[usize], replicas: usize) -> bool {
        let domain = self.members[at].domain;
        let on_host = chosen.iter().any(|other| self.members[*other].domain == domain);
        let in_zone = chosen.iter().filter(|other| self.members[**other].domain.zone == domain.zone).count();
        !on_host && in_zone < replicas.div_ceil(self.zones)
    }

    /// Returns the member with the most spare capacity that may join `chosen`. If the zone constraint
    /// excludes all members, only distinct hosts are required.
    fn least_loaded(&self, chosen: &[usize], replicas: usize) -> usize {
        let spare = |at: &usize| (self.quota[*at] as i64 - self.held[*at] as i64, core::cmp::Reverse(*at));
        let all = 0..self.members.len();
        let fitting = all.clone().filter(|at| self.fits(*at, chosen, replicas)).max_by_key(spare);
        let apart = || {
            all.filter(|at| {
                chosen.iter().all(|other| self.members[*other].domain != self.members[*at].domain)
            })
            .max_by_key(spare)
        };
        fitting.or_else(apart).expect("there are as many hosts as replicas")
    }
}

impl Loads<'_> {
    fn has_capacity(&self, at: usize) -> bool {
        self.held[at] < self.quota[at]
    }

    /// Adds the missing replicas of each unit. Adjacent units get the same members while those have capacity,
    /// which keeps plans short. If no eligible member has capacity, one exceeds its quota until
    /// [`Loads::level`] corrects it. O(units * replicas * members) at worst.
    fn fill(&mut self, placed: &mut [Vec<usize>], replicas: usize) {
        let mut last: Vec<Option<usize>> = alloc::vec![None; replicas];
        for kept in placed {
            while kept.len() < replicas {
                let again = last[kept.len()].filter(|at| self.fits(*at, kept, replicas));
                let at = again.filter(|at| self.has_capacity(*at)).unwrap_or_else(|| {
                    let least_loaded = self.least_loaded(kept, replicas);
                    if self.has_capacity(least_loaded) { least_loaded } else { again.unwrap_or(least_loaded) }
                });
                assert!(!kept.contains(&at), "a unit's replicas are distinct");
                last[kept.len()] = Some(at);
                kept.push(at);
                self.held[at] += 1;
            }
        }
    }

    /// Moves replicas from members above their quota to members below it. The first `stay[i]` replicas of
    /// unit `i` are existing copies; the rest are only planned.
    fn level(&mut self, placed: &mut [Vec<usize>], stay: &mut [usize], replicas: usize) {
        assert!(placed.len() == stay.len(), "each unit has a count of existing replicas");
        let all = 0..self.members.len();
        let mut full: Vec<usize> = all.clone().filter(|at| self.held[*at] > self.quota[*at]).collect();
        let mut empty: Vec<usize> = all.filter(|at| self.has_capacity(*at)).collect();
        full.sort_by_key(|at| core::cmp::Reverse(self.held[*at] - self.quota[*at]));
        empty.sort_by_key(|at| core::cmp::Reverse(self.quota[*at] - self.held[*at]));
        // Reassign planned replicas first, since that needs no extra copy.
        for moves_old in [false, true] {
            for from in &full {
                empty.iter().for_each(|to| self.shift(*from, *to, placed, stay, replicas, moves_old));
            }
        }
    }

    /// Replaces member `from` with `to` until either reaches its quota. Works backwards from the last unit,
    /// so that the units which stay remain contiguous. Moves only existing copies if `moves_old`, and
    /// otherwise only planned ones.
    fn shift(
        &mut self,
        from: usize,
        to: usize,
        placed: &mut [Vec<usize>],
        stay: &mut [usize],
        replicas: usize,
        moves_old: bool,
    ) {
        assert!(from != to, "an overloaded member has no spare capacity");
        for (kept, stay) in placed.iter_mut().zip(stay).rev() {
            assert!(*stay <= kept.len(), "existing replicas are a prefix of the replica set");
            if self.held[from] <= self.quota[from] || !self.has_capacity(to) {
                return;
            }
            let Some(place) = kept.iter().position(|at| *at == from) else { continue };
            if (place < *stay) != moves_old || kept.contains(&to) {
                continue;
            }
            kept.remove(place);
            if self.fits(to, kept, replicas) {
                kept.push(to);
                *stay -= usize::from(moves_old);
                (self.held[from], self.held[to]) = (self.held[from] - 1, self.held[to] + 1);
            } else {
                kept.insert(place, from);
            }
        }
    }
}

/// Places `replicas` copies of each unit, treating all units as equal in size. Returns each unit's replicas,
/// owner first, in the order of `units`.
///
/// Each member gets a share proportional to its weight, rounded. A unit's replicas are on distinct hosts, and
/// in distinct zones if there are enough. Existing replicas stay where possible.
///
/// With one replica, the number of moves is minimal. With more, the optimum is a flow problem and this
/// algorithm is greedy: it may move more than necessary, and the constraints may leave a member below its
/// share. O(units * replicas * members) if few members are off their share.
///
/// # Errors
/// [`PlacementError`] if `replicas` is 0, a member is listed twice, or there are too few hosts.
pub fn balance(
    units: &[Unit],
    members: &[Member],
    replicas: usize,
) -> Result<Vec<Vec<NodeId>>, PlacementError> {
    let mut loads = Loads::new(members, replicas)?;
    let mut placed = loads.keep(units, replicas, &alloc::vec![1; units.len()]);
    loads.set_quotas(units.len() as u64 * replicas as u64);
    let mut stay: Vec<usize> = placed.iter().map(Vec::len).collect();
    loads.fill(&mut placed, replicas);
    loads.level(&mut placed, &mut stay, replicas);
    spread_owners(&mut placed, &loads, units);
    let name = |kept: &Vec<usize>| kept.iter().map(|at| loads.members[*at].node).collect::<Vec<_>>();
    let named: Vec<Vec<NodeId>> = placed.iter().map(name).collect();
    assert!(named.iter().all(|nodes| nodes.len() == replicas), "each unit has its replicas");
    Ok(named)
}

/// Chooses each unit's owner by reordering its replicas, which copies no data. Prefers the current owner,
/// then the preceding unit's owner, and then balances ownership by weight to within about 1%. O(units *
/// replicas) per attempted transfer.
fn spread_owners(placed: &mut [Vec<usize>], loads: &Loads<'_>, units: &[Unit]) {
    let weights: u64 = loads.members.iter().map(|member| u64::from(member.weight)).sum();
    let share = |member: &&Member| (units.len() as u64 * u64::from(member.weight) / weights) as i64;
    // For each member, the number of units it owns above its share.
    let mut excess: Vec<i64> = loads.members.iter().map(|member| -share(member)).collect();
    let mut last = None;
    for (kept, unit) in placed.iter_mut().zip(units) {
        let old = unit.replicas.first().and_then(|node| loads.index(*node));
        let place_of = |owner: Option<usize>| kept.iter().position(|at| Some(*at) == owner);
        let place = place_of(old).or_else(|| place_of(last)).unwrap_or(0);
        kept.swap(0, place);
        excess[kept[0]] += 1;
        last = Some(kept[0]);
    }
    let beyond: i64 = excess.iter().sum();
    assert!((0..=excess.len() as i64).contains(&beyond), "shares are rounded down by less than one each");
    let least = (units.len() / loads.members.len() / 100).max(1) as i64;
    // Repeat, because a surplus may reach an underloaded member only through intermediaries.
    for _ in 0..4 * loads.members.len() {
        let mut fullest: Vec<usize> = (0..loads.members.len()).collect();
        fullest.sort_by_key(|at| core::cmp::Reverse(excess[*at]));
        let lowest = fullest.last().map_or(0, |at| excess[*at]);
        // A member this close to the minimum cannot transfer `least` units.
        fullest.retain(|at| (excess[*at] - lowest) / 2 >= least);
        if !fullest.into_iter().any(|from| transfer_ownership(from, placed, &mut excess, least)) {
            return;
        }
    }
}

/// Transfers ownership of adjacent units from `from` to the co-replica that can take the most. Returns
/// `false`, changing nothing, if fewer than `least` units would move.
fn transfer_ownership(from: usize, placed: &mut [Vec<usize>], excess: &mut [i64], least: i64) -> bool {
    let mut shared = alloc::vec![0i64; excess.len()];
    for kept in placed.iter().filter(|kept| kept[0] == from) {
        kept[1..].iter().for_each(|at| shared[*at] += 1);
    }
    let gain = |to: usize| shared[to].min((excess[from] - excess[to]) / 2);
    let to = (0..excess.len()).max_by_key(|to| gain(*to)).expect("there are members");
    let count = gain(to);
    if count < least {
        return false;
    }
    assert!(to != from && excess[to] < excess[from], "ownership moves to a less loaded member");
    let both = placed.iter_mut().rev().filter(|kept| kept[0] == from && kept.contains(&to));
    for kept in both.take(count as usize) {
        let place =
            kept.iter().position(|at| *at == to).expect("the filter selected units that contain the target");
        kept.swap(0, place);
    }
    (excess[from], excess[to]) = (excess[from] - count, excess[to] + count);
    true
}

/// Balances units of different sizes by moving whole replicas. Returns each unit's `replicas` nodes, owner
/// first, in the order of `units`.
///
/// Missing replicas, and those on removed or zero-weight members or in violation of the host and zone
/// constraints, are always placed anew. A local search then repeatedly moves the unit that best closes the
/// gap between the most and the least loaded member. It stops when every member is within `slack_percent` of
/// the mean load from its weighted share, when no move between those two helps, or after `moves_max` moves.
/// O(moves * units).
///
/// # Errors
/// [`PlacementError`] if `replicas` is 0, a member is listed twice, or there are too few hosts.
pub fn even_out(
    units: &[Unit],
    members: &[Member],
    replicas: usize,
    slack_percent: u64,
    moves_max: usize,
) -> Result<Vec<Vec<NodeId>>, PlacementError> {
    let mut loads = Loads::new(members, replicas)?;
    let sizes = capped_sizes(units, replicas);
    let mut placed = loads.keep(units, replicas, &sizes);
    loads.set_quotas(sizes.iter().sum::<u64>() * replicas as u64);
    for (kept, size) in placed.iter_mut().zip(&sizes) {
        while kept.len() < replicas {
            let at = loads.least_loaded(kept, replicas);
            kept.push(at);
            loads.held[at] += size;
        }
    }
    let mean = loads.quota.iter().sum::<u64>() / loads.members.len() as u64;
    let slack = u128::from(mean) * u128::from(slack_percent) / 100;
    let slack = i64::try_from(slack.max(1)).unwrap_or(i64::MAX);
    for _ in 0..moves_max {
        if !move_one(&mut placed, &mut loads, &sizes, replicas, slack) {
            break;
        }
    }
    let name = |kept: &Vec<usize>| kept.iter().map(|at| loads.members[*at].node).collect::<Vec<_>>();
    let named: Vec<Vec<NodeId>> = placed.iter().map(name).collect();
    assert!(named.iter().all(|nodes| nodes.len() == replicas), "each unit has its replicas");
    Ok(named)
}

/// Returns the units' sizes, capped so that their sum over all replicas is at most 2^60 and cannot overflow.
/// The cap is far above any real size.
fn capped_sizes(units: &[Unit], replicas: usize) -> Vec<u64> {
    let most = (1 << 60) / (units.len().max(1) as u64).saturating_mul(replicas as u64);
    units.iter().map(|unit| unit.size.min(most)).collect()
}

/// Moves one replica from the most to the least loaded member. Returns `false` if both are within `slack` of
/// their quotas, or no unit narrows the gap.
fn move_one(
    placed: &mut [Vec<usize>],
    loads: &mut Loads<'_>,
    sizes: &[u64],
    replicas: usize,
    slack: i64,
) -> bool {
    let over = |at: &usize| loads.held[*at] as i64 - loads.quota[*at] as i64;
    let all = 0..loads.members.len();
    let full = all.clone().max_by_key(over).expect("there are members");
    let empty = all.min_by_key(over).expect("there are members");
    let gap = over(&full) - over(&empty);
    if over(&full) <= slack && -over(&empty) <= slack {
        return false;
    }
    let candidate = |(number, kept): (usize, &Vec<usize>)| {
        let place = kept.iter().position(|at| *at == full)?;
        let mut others = kept.clone();
        others.remove(place);
        let size = sizes[number] as i64;
        // Moving half the gap equalizes the two. Moving the whole gap or more only reverses the imbalance.
        (size > 0 && size < gap && !others.contains(&empty) && loads.fits(empty, &others, replicas))
            .then_some(((2 * size - gap).abs(), number, place))
    };
    let Some((_, number, place)) = placed.iter().enumerate().filter_map(candidate).min() else {
        return false;
    };
    placed[number][place] = empty;
    loads.held[full] -= sizes[number];
    loads.held[empty] += sizes[number];
    true
}
