//! Which member owns each slice.

use std::collections::{BTreeMap, BTreeSet};

use cairn_machine::SLICES;

/// Unique within one run of a coordinator.
pub(super) type MemberId = u64;

/// Odd, so that its multiples visit every slice. Consecutive ids have consecutive slices, which must not all go to one member.
const STRIDE: usize = 389;

/// An even division of the slices. A change of the members moves as few as it can.
pub(super) struct Assignment(Vec<Option<MemberId>>);

impl Assignment {
    pub(super) fn new() -> Self {
        Self(vec![None; SLICES.into()])
    }

    /// `None` if there are no members.
    pub(super) fn owner(&self, slice: u16) -> Option<MemberId> {
        self.0[usize::from(slice)]
    }

    /// The number of slices of each member that has any.
    pub(super) fn shares(&self) -> BTreeMap<MemberId, usize> {
        let mut shares = BTreeMap::new();
        self.0.iter().flatten().for_each(|owner| *shares.entry(*owner).or_default() += 1);
        shares
    }

    /// `members` are in the order of their joins, so the oldest keep the slices that do not divide evenly. Returns those that
    /// have lost a slice.
    pub(super) fn rebalance(&mut self, members: &[MemberId]) -> BTreeSet<MemberId> {
        let (slices, count) = (self.0.len(), members.len());
        let quota = |(index, member): (usize, &MemberId)| (*member, slices / count + usize::from(index < slices % count));
        let mut room: BTreeMap<_, _> = members.iter().enumerate().map(quota).collect();
        let mut free = Vec::new();
        for slice in (0..slices).map(|step| step * STRIDE % slices) {
            match self.0[slice].and_then(|owner| room.get_mut(&owner)) {
                Some(room @ 1..) => *room -= 1,
                _ => free.push(slice),
            }
        }
        let mut takers = room.into_iter().flat_map(|(member, room)| std::iter::repeat_n(member, room));
        free.into_iter().filter_map(|slice| std::mem::replace(&mut self.0[slice], takers.next())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_slices_of_the_member_that_joins_or_leaves_move() {
        let mut assignment = Assignment::new();
        for (members, changed) in [(&[1][..], 1), (&[1, 2], 2), (&[1, 2, 3], 3), (&[1, 2, 3, 4], 4), (&[1, 3, 4], 2), (&[], 0)] {
            let before = assignment.0.clone();
            assignment.rebalance(members);
            let stays = |(old, new): (&Option<u64>, &Option<u64>)| old == new || [old, new].contains(&&Some(changed));
            assert!(members.is_empty() || before.iter().zip(&assignment.0).all(stays), "{members:?}");
            assert!(members.iter().all(|member| assignment.shares()[member].abs_diff(1024 / members.len()) <= 1));
            assert_eq!(assignment.0.contains(&None), members.is_empty());
        }
    }

    #[test]
    fn consecutive_slices_are_spread_over_the_members() {
        let mut assignment = Assignment::new();
        assignment.rebalance(&[1, 2, 3]);
        assert!(assignment.0.windows(8).all(|owners| [1, 2, 3].iter().all(|member| owners.contains(&Some(*member)))));
    }
}
