//! What people set for a tenant.

use lakebed_types::{ImageBounds, TenantId};

use super::{Applied, changed};
use crate::command::Rejection;
use crate::index::Draft;
use crate::retention::Retention;
use crate::state::{Tenant, TenantState};

impl Draft<'_> {
    pub(super) fn set_retention(&mut self, id: TenantId, retention: Retention) -> Applied {
        let before = std::mem::replace(&mut self.tenant_to_stay(id)?.retention, retention);
        Ok(changed(before != retention))
    }

    pub(super) fn set_image_bounds(&mut self, id: TenantId, images: ImageBounds) -> Applied {
        if !images.is_valid() {
            return Err(Rejection::Invalid(
                "an image is made after 1 to 10000 changes of a page, or 1 byte to 16 MiB of them",
            ));
        }
        let before = std::mem::replace(&mut self.tenant_to_stay(id)?.images, images);
        Ok(changed(before != images))
    }

    pub(super) fn tenant_to_stay(&mut self, id: TenantId) -> Result<&mut Tenant, Rejection> {
        let tenant = self.tenant_mut(id)?;
        match tenant.state {
            TenantState::Importing | TenantState::Active => Ok(tenant),
            TenantState::Deleting => Err(Rejection::TenantIs {
                name: tenant.name.clone(),
                state: tenant.state,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Outcome};
    use crate::fixture::{active, apply, tenant_id};

    #[test]
    fn images_are_bounded_for_a_tenant() {
        let mut state = active();
        let set = |deltas, bytes| Command::SetImageBounds {
            tenant: tenant_id(1),
            images: ImageBounds { deltas, bytes },
        };
        assert_eq!(apply(&mut state, set(None, None)), Ok(Outcome::Unchanged));
        assert_eq!(apply(&mut state, set(Some(8), None)), Ok(Outcome::Applied));
        assert_eq!(apply(&mut state, set(Some(8), None)), Ok(Outcome::Unchanged));
        for (deltas, bytes) in [(Some(0), None), (Some(8), Some(0)), (Some(u32::MAX), None)] {
            let refused = apply(&mut state, set(deltas, bytes));
            assert!(
                matches!(refused, Err(Rejection::Invalid(_))),
                "{deltas:?} {bytes:?}"
            );
        }
        assert_eq!(state.tenants[&tenant_id(1)].images.deltas, Some(8));
        let gone = Command::DeleteTenant { tenant: tenant_id(1) };
        apply(&mut state, gone).unwrap();
        let late = apply(&mut state, set(Some(9), None));
        assert!(matches!(late, Err(Rejection::TenantIs { .. })));
    }
}
