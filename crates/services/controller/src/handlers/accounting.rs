//! Reports [what each tenant and branch uses](crate::work::accounting).

use std::sync::Arc;

use futures::future::join_all;
use lakebed_auth::Principal;
use lakebed_meter::MAX_HOURS;
use lakebed_proto::v1;
use tonic::Status;

use crate::base::accounting::layout::Layout;
use crate::base::controller::Controller;
use crate::base::wire;
use crate::handlers::lists;
use crate::work::Log;
use crate::work::accounting::{DEFAULT_HOURS, meters, report, survey};

/// Each takes a listing.
const TENANTS_IN_A_PAGE: usize = 32;

pub(crate) async fn list_usage(
    controller: &Arc<Controller>,
    reader: &Principal,
    request: v1::ListUsageRequest,
) -> Result<v1::UsageList, Status> {
    lists::check_token(&request.page_token)?;
    let hours = match request.hours {
        0 => DEFAULT_HOURS,
        1..=MAX_HOURS => request.hours,
        _ => {
            return Err(Status::invalid_argument(format!(
                "the period must be at most {MAX_HOURS} hours"
            )));
        }
    };
    let page_size = match request.page_size as usize {
        size @ 1..=TENANTS_IN_A_PAGE => size,
        _ => TENANTS_IN_A_PAGE,
    };
    controller.active().await?;
    let mut list = v1::UsageList::default();
    let layouts = Log::of(controller).look(|state| {
        let selected = match request.tenant.as_str() {
            "" => state.tenants.iter().map(|(id, tenant)| (*id, tenant)).collect(),
            name => vec![wire::tenant(state, name)?],
        };
        let mut page: Vec<_> = selected
            .into_iter()
            .map(|(id, tenant)| (lists::key(&tenant.name, id), id, tenant))
            .filter(|(key, id, _)| *key > request.page_token && reader.sees(Some(*id)))
            .collect();
        page.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        if page.len() > page_size {
            page.truncate(page_size);
            list.next_page_token.clone_from(&page[page_size - 1].0);
        }
        let tables = controller.raft.tables();
        let layouts = page
            .into_iter()
            .map(|(_, id, tenant)| Layout::of(state, tables.ancestry(), id, tenant));
        Ok(layouts.collect::<Vec<_>>())
    });
    let layouts = layouts.await?;
    if layouts.is_empty() {
        return Ok(list);
    }
    let tenants: Vec<_> = layouts.iter().map(|layout| layout.tenant).collect();
    let surveys = join_all(tenants.iter().map(|tenant| survey::refresh(controller, *tenant)));
    let (activity, are_current) = tokio::join!(meters::read(controller, &tenants, hours), surveys);
    for (layout, is_current) in layouts.iter().zip(are_current) {
        let mut usage = report(layout, &controller.accounting.survey(layout.tenant), &activity);
        if !is_current {
            let gap = "the sizes are still being measured, so they are missing or old; retry later";
            usage.gaps.insert(0, gap.to_owned());
        }
        if request.tenant.is_empty() {
            (usage.branches, usage.retainers) = Default::default();
        }
        list.tenants.push(usage);
    }
    Ok(list)
}
