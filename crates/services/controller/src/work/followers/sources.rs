//! Validates a source and its options, and encrypts its password.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use lakebed_crypto::{TenantKey, container};
use lakebed_pgwire::Hosts;
use lakebed_placement::followers::{Edit, FeedOptions, Follower, PasswordKey, Scope, Source};
use lakebed_placement::lake::MaskKey;
use lakebed_placement::records::lake::{WRAPPING_KEY_VARIABLE, WrappedMaskKey};
use lakebed_proto::v1;
use lakebed_proto::v1::follower_finding::Severity;
use tonic::Status;

use crate::base::Result;
use crate::base::controller::Controller;
use crate::base::mask_keys::Owner;
use crate::lock;
use crate::work::mask_keys::wrap_mask_key;

const PLACE: &[u8] = b"source password";

/// Stands for the stored certificate while a URL is checked.
const STORED_ROOT: &str = "(stored)";

const MAX_TEXT_BYTES: usize = 2 << 10;

const MAX_CERTIFICATE_BYTES: usize = 32 << 10;

const MAX_NAME_BYTES: usize = 63;

const MAX_DATABASES: usize = 64;

const MAX_OMITTED: usize = 128;

fn require(holds: bool, rule: &str) -> Result<()> {
    holds.then_some(()).ok_or_else(|| Status::invalid_argument(rule))
}

/// Viewers see the URL, and agents must not read their own files for it.
pub(crate) fn check_url(url: &str) -> Result<()> {
    require(
        url.len() <= MAX_TEXT_BYTES && !url.contains(char::is_control),
        "the URL must be one line of at most 2 KiB",
    )?;
    let hosts = Hosts::resolve(url, |name| {
        (name == "PGSSLROOTCERT").then(|| STORED_ROOT.to_owned())
    })
    .map_err(|error| Status::invalid_argument(error.to_string()))?;
    for target in hosts.targets() {
        require(
            target.password.is_none(),
            "the URL must not contain a password; give that separately",
        )?;
        let names_file = target.ssl.own.is_some()
            || target.options.password_file.is_some()
            || target
                .ssl
                .root
                .as_ref()
                .is_some_and(|root| root.as_os_str() != STORED_ROOT);
        require(
            !names_file,
            "the URL must not name a file; give a root certificate separately",
        )?;
    }
    Ok(())
}

pub(crate) fn checked(source: Option<v1::FollowerSource>) -> Result<v1::FollowerSource> {
    let source = source.ok_or_else(|| Status::invalid_argument("the request names no source"))?;
    check_url(&source.url)?;
    require(
        source.password.len() <= MAX_TEXT_BYTES,
        "the password is longer than 2 KiB",
    )?;
    require(
        source.root_certificate.len() <= MAX_CERTIFICATE_BYTES,
        "the root certificates exceed 32 KiB; give only those of the source's region",
    )?;
    Ok(source)
}

pub(crate) fn options(id: u64, wire: v1::FollowerOptions) -> Result<FeedOptions> {
    require(
        wire.databases
            .iter()
            .chain([&wire.slot, &wire.admin_role])
            .all(|name| name.len() <= MAX_NAME_BYTES && !name.contains('\0')),
        "the name of a slot, role or database has at most 63 bytes",
    )?;
    require(
        wire.slot
            .bytes()
            .all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'_')),
        "a slot's name has only lowercase letters, digits and underscores",
    )?;
    require(
        wire.databases.len() <= MAX_DATABASES,
        "at most 64 databases can be named",
    )?;
    require(
        wire.logical || wire.databases.is_empty(),
        "only a logical follower can select databases",
    )?;
    require(
        wire.max_rate_kib == 0 || (!wire.logical && (32..=1 << 20).contains(&wire.max_rate_kib)),
        "only a physical copy has a rate limit, of 32 KiB to 1 GiB per second",
    )?;
    require(
        !wire.logical || wire.slot.is_empty(),
        "a logical follower names its own slots, one for each database",
    )?;
    let mut options = FeedOptions::default();
    options.slot = if wire.slot.is_empty() {
        format!("lakebed_follow_{id:016x}")
    } else {
        wire.slot
    };
    (options.logical, options.every_seconds) = (wire.logical, wire.every_seconds);
    (options.admin_role, options.databases) = (wire.admin_role, wire.databases);
    (options.allow_unlimited_retention, options.max_rate_kib) =
        (wire.allow_unlimited_retention, wire.max_rate_kib);
    Ok(options)
}

/// `None` if it narrows nothing.
pub(crate) fn scope(options: &FeedOptions, wire: Option<v1::FollowerScope>) -> Result<Option<Scope>> {
    let Some(wire) = wire.filter(|wire| *wire != Default::default()) else {
        return Ok(None);
    };
    let mut names = [&wire.omitted_schemas[..], &wire.omitted_extensions].concat();
    require(
        names.len() <= MAX_OMITTED,
        "at most 128 schemas and extensions can be omitted",
    )?;
    names.push(wire.publication.clone());
    require(
        names
            .iter()
            .all(|name| name.len() <= MAX_NAME_BYTES && !name.contains('\0')),
        "the name of a schema, extension or publication has at most 63 bytes",
    )?;
    require(
        options.logical,
        "only a logical follower can omit objects or use a publication",
    )?;
    require(
        wire.publication.is_empty() || !options.only_copies(),
        "a follower that only takes copies uses no publication",
    )?;
    let mut scope = Scope::default();
    (scope.omitted_schemas, scope.omitted_extensions) = (wire.omitted_schemas, wire.omitted_extensions);
    scope.publication = wire.publication;
    Ok(Some(scope))
}

async fn wrap(controller: &Controller, owner: &Owner, key: &MaskKey) -> Result<WrappedMaskKey> {
    wrap_mask_key(controller, owner, key).await.map_err(|error| {
        Status::failed_precondition(format!(
            "the controller cannot encrypt the source's password: {error:#}"
        ))
    })
}

/// The stored form. Adds a warning if there is no key to wrap the password's own with.
pub(crate) async fn seal(
    controller: &Controller,
    owner: &Owner,
    wire: v1::FollowerSource,
    findings: &mut Vec<v1::FollowerFinding>,
) -> Result<Source> {
    let mut source = Source::default();
    (source.url, source.root_certificate) = (wire.url, wire.root_certificate);
    if wire.password.is_empty() {
        return Ok(source);
    }
    let key = TenantKey::generate();
    let sealed = BASE64_STANDARD.encode(container::seal(&key, PLACE, wire.password.as_bytes()));
    let key = MaskKey(*key.expose());
    let key = if controller.mask_keys.should_wrap(owner, None) {
        PasswordKey::Wrapped(wrap(controller, owner, &key).await?)
    } else {
        findings.push(v1::FollowerFinding {
            severity: Severity::Warning.into(),
            check: "password".to_owned(),
            message: "the source's password can be read from the controllers' state and its backup"
                .to_owned(),
            fix: format!("give all controllers the same key in {WRAPPING_KEY_VARIABLE}"),
        });
        PasswordKey::Plain(key)
    };
    source.password = Some((key, sealed));
    Ok(source)
}

fn unreadable(error: anyhow::Error) -> Status {
    Status::failed_precondition(format!(
        "the controller cannot decrypt the source's password: {error:#}; restore its access to the key, or give the source again with `lakebed follow update`"
    ))
}

async fn plain_key(controller: &Controller, row: &Follower, key: &PasswordKey) -> Result<MaskKey> {
    let wrapped = match key {
        PasswordKey::Plain(key) => return Ok(key.clone()),
        PasswordKey::Wrapped(wrapped) => wrapped,
        _ => return Err(Status::internal("the password has an unknown kind of key")),
    };
    if let Some(key) = controller.password_keys.get(row.id, wrapped) {
        return Ok(key);
    }
    let owner = Owner::of(&controller.raft.state(), row.branch.tenant);
    let key = controller
        .mask_keys
        .decrypt(&owner, wrapped)
        .await
        .map_err(unreadable)?;
    lock(&controller.password_keys.0).insert(row.id, (wrapped.clone(), key.clone()));
    Ok(key)
}

/// The inverse of [`seal`].
pub(crate) async fn open(controller: &Controller, row: &Follower) -> Result<v1::FollowerSource> {
    let mut password = String::new();
    if let Some((key, sealed)) = &row.source.password {
        let key = plain_key(controller, row, key).await?;
        let open = || {
            let plain = container::open(
                &TenantKey::from_bytes(&key.0)?,
                PLACE,
                &BASE64_STANDARD.decode(sealed)?,
            )?;
            Ok(std::str::from_utf8(&plain)?.to_owned())
        };
        password = open().map_err(unreadable)?;
    }
    Ok(v1::FollowerSource {
        url: row.source.url.clone(),
        password,
        root_certificate: row.source.root_certificate.clone(),
    })
}

/// Whether [`maintain`] has work.
pub(crate) fn needs_maintenance(controller: &Controller, owner: &Owner, row: &Follower) -> bool {
    match &row.source.password {
        None => false,
        Some((PasswordKey::Wrapped(key), _)) => {
            controller.password_keys.get(row.id, key).is_none()
                || controller.mask_keys.should_wrap(owner, Some(key))
        }
        Some(_) => controller.mask_keys.should_wrap(owner, None),
    }
}

/// Unwraps a password's key, and wraps one that is plain or under a former wrapping key.
pub(crate) async fn maintain(controller: &Controller, row: &Follower) -> Result<()> {
    let Some((key, _)) = &row.source.password else {
        return Ok(());
    };
    let key = plain_key(controller, row, key).await?;
    let owner = Owner::of(&controller.raft.state(), row.branch.tenant);
    if needs_maintenance(controller, &owner, row) {
        super::propose(
            controller,
            row.edit(Edit::Rewrap(wrap(controller, &owner, &key).await?)),
        )
        .await?;
    }
    Ok(())
}
