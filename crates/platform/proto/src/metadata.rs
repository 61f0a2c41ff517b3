//! Every key of gRPC metadata that Lakebed defines. A released key keeps its name and meaning.

use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

// Requests.

/// Chosen by the client, so that a repeated request finds the operation that the first one began.
pub const REQUEST_ID: &str = "lakebed-request-id";
/// With [`REQUEST_ID`]: the client wants only the response to the earlier request, and nothing may begin.
pub const REPLAY_ONLY: &str = "lakebed-replay-only";
/// `GetMember`: a controller that knows a leader responds only once a majority has confirmed one.
pub const CONFIRM_LEADER: &str = "lakebed-confirm-leader";
/// A controller has forwarded the request, so it is not forwarded again.
pub const FORWARDED: &str = "lakebed-forwarded";
/// The original caller of a forwarded request, as JSON in base64.
pub const CALLER: &str = "lakebed-caller";
/// See [`epoch`](crate::epoch).
pub const EPOCH: &str = "lakebed-epoch";
/// See [`fence`](crate::fence). A refusal has it too.
pub const FENCING_TOKEN: &str = "lakebed-fencing-token";
/// `ResolveBranch`: the caller reads the branch's data, so the branch must not expire.
pub const IN_USE: &str = "lakebed-in-use";
/// `ResolveBranch`: the assignment under which an agent started this compute. The request fails if that has ended.
pub const ASSIGNMENT: &str = "lakebed-assignment";
/// `CollectXmins`: if no replica has reported, the response may wait up to 30 s for one.
pub const AWAIT_REPLICA: &str = "lakebed-await-replica";
/// Enlarges a health probe.
pub const PADDING: &str = "lakebed-padding";
/// `RegisterAgent`: the agent's capacity in thousandths of a processor.
pub const CPU_MILLIS: &str = "lakebed-cpu-millis";
/// `RegisterAgent`: the agent's capacity of memory.
pub const MEMORY_BYTES: &str = "lakebed-memory-bytes";
/// `RegisterAgent`: [`ReportReasons`](crate::v1::ReportReasons).
pub const REPORT_REASONS: &str = "lakebed-report-reasons-bin";
/// `RegisterLakeWorker`: its syncs take one of `max_jobs` slots only while they refresh.
pub const SHARES_SLOTS: &str = "lakebed-shares-slots";
/// `Attach`: the gateway takes part in handovers.
pub const HANDOVER: &str = "lakebed-handover";
/// `Attach`: the gateway can serve the pool's pinned backends.
pub const PINNING: &str = "lakebed-pinning";
/// `RunUpgrade`: the agent only names the indexes that it would rebuild.
pub const NO_REINDEX: &str = "lakebed-no-reindex";
/// `ImportTimeline` of a base backup, on a timeline that no other attempt uses: an [`ImportResponse`](crate::v1::ImportResponse) with
/// the expected cluster and start LSN. The pageserver may then store files as they arrive, if each chunk has `file_bytes`.
pub const EXPECTED_IMPORT: &str = "lakebed-expected-import-bin";

// Responses and statuses.

/// `FindBinaries`: the agent compares the catalogs, and has affected indexes rebuilt.
pub const REBUILDS: &str = "lakebed-rebuilds";
/// The server sends [reasons](crate::reason) as codes, so its text must not be interpreted.
pub const SENDS_REASONS: &str = "lakebed-sends-reasons";
/// `GetStatus`: [`StatusLabels`](crate::v1::StatusLabels), if the request has this key too.
pub const STATUS_LABELS: &str = "lakebed-status-labels-bin";
/// A warning about a request that has succeeded. Repeatable.
pub const NOTICE: &str = "lakebed-notice-bin";
/// `NOT_FOUND`: the tenant or branch existed and was deleted.
pub const DELETED: &str = "lakebed-deleted";
/// A refusal to delete a timeline on a pageserver: the ID of the branch that depends on it.
pub const BLOCKING_BRANCH: &str = "lakebed-blocking-branch";
/// What the call has created, for the audit log.
pub const MADE: &str = "lakebed-made";
/// `ResolveBranch`: the branch that this one was created from.
pub const SOURCE: &str = "lakebed-source";
/// `ResolveBranch`: the branch whose previous state this one preserves.
pub const BACKUP_OF: &str = "lakebed-backup-of";
/// `ClaimEndpoint`: [`FirstStart`](crate::v1::FirstStart).
pub const FIRST_START: &str = "lakebed-first-start-bin";
/// `Attach`: the LSN that identifies the compute's last crash.
pub const LAST_CRASH: &str = "lakebed-last-crash";
/// `ClaimEndpoint`: the [`EndpointPolicy`](crate::v1::EndpointPolicy).
pub const ENDPOINT_POLICY: &str = "lakebed-endpoint-policy-bin";
/// Raft: lets the leader check that a controller has the same wrapping key.
pub const WRAPPING_SAMPLE: &str = "lakebed-wrapping-sample-bin";

pub(crate) fn write(metadata: &mut MetadataMap, key: &'static str, message: &impl Message) {
    metadata.insert_bin(key, MetadataValue::from_bytes(&message.encode_to_vec()));
}

/// `None` only if the key is absent. A malformed value reads as empty, because its sender is not an older release.
pub(crate) fn read<M: Message + Default>(metadata: &MetadataMap, key: &str) -> Option<M> {
    let bytes = metadata.get_bin(key)?.to_bytes().unwrap_or_default();
    Some(M::decode(bytes).unwrap_or_default())
}

impl crate::v1::FirstStart {
    /// Adds it to a response.
    pub fn write(&self, metadata: &mut MetadataMap) {
        write(metadata, FIRST_START, self);
    }

    /// Finds it in a response.
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        read(metadata, FIRST_START)
    }
}

impl crate::v1::ImportResponse {
    /// Adds it to a request, as [`EXPECTED_IMPORT`].
    pub fn write(&self, metadata: &mut MetadataMap) {
        write(metadata, EXPECTED_IMPORT, self);
    }

    /// Finds it in a request.
    pub fn read(metadata: &MetadataMap) -> Option<Self> {
        read(metadata, EXPECTED_IMPORT)
    }
}
