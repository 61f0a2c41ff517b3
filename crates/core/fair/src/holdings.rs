//! Ranks owners by the cache space that they take.

use std::collections::{BTreeMap, BTreeSet};

use crate::Owner;

/// The sizes of tenants and their branches. Evicting from the [largest](Holdings::largest) gives max-min fairness.
#[derive(Debug, Default)]
pub struct Holdings {
    tenants: Ranking<Ranking<()>>,
}

#[derive(Debug, Default)]
struct Ranking<T> {
    members: BTreeMap<u128, (u64, T)>,
    by_size: BTreeSet<(u64, u128)>,
}

impl<T: Default> Ranking<T> {
    fn resize(&mut self, id: u128, resize: impl Fn(u64) -> u64, edit: impl FnOnce(&mut T)) {
        let (size, member) = self.members.entry(id).or_default();
        edit(member);
        self.by_size.remove(&(*size, id));
        *size = resize(*size);
        if *size == 0 {
            self.members.remove(&id);
        } else {
            self.by_size.insert((*size, id));
        }
    }
}

impl Holdings {
    /// Charges an owner.
    pub fn add(&mut self, owner: Owner, size: u64) {
        self.resize(owner, |held| held + size);
    }

    /// Reverses a charge.
    pub fn remove(&mut self, owner: Owner, size: u64) {
        self.resize(owner, |held| held - size);
    }

    fn resize(&mut self, owner: Owner, resize: impl Fn(u64) -> u64 + Copy) {
        self.tenants.resize(owner.tenant, resize, |branches| {
            branches.resize(owner.branch, resize, |()| {})
        });
    }

    /// The largest branch of the largest tenant.
    pub fn largest(&self) -> Option<Owner> {
        let (_, tenant) = *self.tenants.by_size.last()?;
        let (_, branch) = *self.tenants.members[&tenant].1.by_size.last()?;
        Some(Owner { tenant, branch })
    }
}
