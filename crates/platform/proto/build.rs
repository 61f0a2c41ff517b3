//! Generates the gRPC code from `proto/`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // protox compiles the schema in pure Rust, so that no protoc has to be installed.
    let dir = "../../../proto";
    let files = [
        "access",
        "accounting",
        "branch_import",
        "branches",
        "agents",
        "common",
        "safekeeper",
        "pageserver",
        "deletion",
        "endpoint",
        "endpoint_policy",
        "feedback",
        "follow",
        "health",
        "history",
        "kept_files",
        "keys",
        "lake",
        "limits",
        "load",
        "logs",
        "operations",
        "passwords",
        "pool",
        "platform",
        "controller",
        "raft",
        "reason",
        "restart",
        "sessions",
        "settings",
        "supervisor",
        "unknown",
        "upgrade",
        "usage",
        "vitals",
    ]
    .map(|n| format!("{dir}/{n}.proto"));
    println!("cargo:rerun-if-changed={dir}");
    let fds = protox::compile(&files, [dir])?;

    // Each endpoint option with its text for the audit log, so that a new option is audited without further code.
    let messages = fds.file.iter().flat_map(|file| &file.message_type);
    let change = messages.filter(|message| message.name() == "EndpointChange");
    let options = change.flat_map(|message| &message.field).map(|field| {
        let entry = match (field.proto3_optional(), field.r#type().as_str_name()) {
            (true, _) => r#"("NAME", change.NAME.as_ref().map(|value| format!("{value:?}"))),"#,
            (_, "TYPE_ENUM") => r#"("NAME", (change.NAME != 0).then(|| format!("{:?}", change.NAME()))),"#,
            _ => r#"("NAME", change.NAME.shown()),"#,
        };
        entry.replace("NAME", field.name())
    });
    let path = std::env::var("OUT_DIR")? + "/endpoint_options.rs";
    std::fs::write(path, format!("[{}]", options.collect::<String>()))?;

    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".lakebed.v1.StatusLabels")
        .type_attribute(".lakebed.v1.Reason", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReportReasons", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.StatusLabel", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.StatusLabels", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ComputeLog", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ComputeLogRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.EndpointLogRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LogBlock", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LogPage", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ListOperationsRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.OperationInfo", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.OperationList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.OperationRef", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.OperationState", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ParkedSessions", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReportParkedSessionsResponse", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.TrimTimelineRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.TrimTimelineResponse", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.BranchHistory", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.GetBranchHistoryRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.HistoryEvent", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ResolveTimeRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ResolvedTime", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReplaceBranchRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.UpgradeAndSwitchRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.DiscardWalRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.DiscardWalResponse", "#[non_exhaustive]")
        .btree_map(".lakebed.v1.PlatformOfHost")
        .btree_map(".lakebed.v1.PlatformNeeds")
        .type_attribute(".lakebed.v1.PlatformOfHost", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformNeeds", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformReport", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformOrders", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ListPlatformsRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.AdoptPlatformRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformAdoptionRef", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformStep", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformAdoption", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PlatformObject", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ListLimitsRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LimitList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.SetLimitsRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LimitsOfTenant", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LimitUse", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LimitKind", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.InspectLimitsRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LimitInspection", "#[non_exhaustive]")
        .btree_map(".lakebed.v1.ReaderGroup")
        .type_attribute(".lakebed.v1.EndpointPolicy", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.EndpointPolicyChange", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.CreateEndpointWithPolicyRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.UpdateEndpointWithPolicyRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ListEndpointPoliciesRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.EndpointPolicyList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.EndpointPolicyInfo", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReaderGroup", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReaderHealth", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.SessionQuery", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.SessionList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ClientSession", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.Departure", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.DepartureProgress", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.KeptTimelines", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.KeptVerdict", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.KeptVerdicts", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.FollowerScope", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ScopedFollowerRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ScopedFeedList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ScopedStepRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.AccessRulesRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.CutOverRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.CutOverResponse", "#[non_exhaustive]")
        .skip_debug([".lakebed.v1.FollowerSource"])
        .type_attribute(".lakebed.v1.LoginCheck", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LoginQuery", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PoolDemand", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.PoolGrant", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LoadRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.HostLoad", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ComputeLoad", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ShardLoadList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ShardLoad", "#[non_exhaustive]")
        .btree_map(".lakebed.v1.TimelineInventory")
        .btree_map(".lakebed.v1.LayerInventory")
        .type_attribute(".lakebed.v1.ListUsageRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.UsageList", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.TenantUsage", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.BranchUsage", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.UsageFigures", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.Retainer", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ReadMeterRequest", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.MeterReading", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.MeterRow", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.MeteredCounts", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.ShardInventory", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.TimelineInventory", "#[non_exhaustive]")
        .type_attribute(".lakebed.v1.LayerInventory", "#[non_exhaustive]")
        .extern_path(".lakebed.v1.StreamEnd", "::lakebed_transport::frame::StreamEnd")
        .compile_fds(fds)?;
    Ok(())
}
