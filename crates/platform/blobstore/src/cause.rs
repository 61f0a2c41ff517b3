//! Turns a client library error into its cause and a remedy.
//!
//! `object_store` keeps the response in a private type, and reports a missing bucket like a missing object. The provider's
//! error code is therefore taken from the text of the error. The status alone names no cause: 403 may mean an archived object or a
//! full quota, and 409 a locked one. An unknown code gets no advice, so that the store's own message is shown.

use std::error::Error;

pub(crate) const NO_RESPONSE: &str =
    "object storage does not respond; check the store address, the network and any proxy";

/// A known cause of failure.
struct Cause {
    /// Any of these in the error's text identifies it.
    signs: &'static [&'static str],
    advice: &'static str,
    /// An immediate retry would fail in the same way.
    permanent: bool,
}

const NO_BUCKET: Cause = Cause {
    signs: &[">NoSuchBucket<", ">ContainerNotFound<"],
    advice: "the bucket or container does not exist; create it or correct the store address",
    permanent: true,
};

const VERSION_LIMIT: Cause = Cause {
    signs: &["MaxVersionsExceeded<"],
    advice: "the object has too many versions; add a lifecycle rule that expires noncurrent versions",
    permanent: true,
};

const UNIMPLEMENTED: Cause = Cause {
    signs: &[
        "status code: 501",
        ">NotImplemented<",
        ">ConditionHeadersNotSupported<",
    ],
    advice: "the store does not implement this request; upgrade or replace it. \
             If it lacks only batch deletion, set AWS_DISABLE_BULK_DELETE=true",
    permanent: true,
};

/// Also the cause of a 401 or 403 without a code, such as the response to a `HEAD`.
const DENIED: Cause = Cause {
    signs: &[
        ">AccessDenied<",
        "(code: AccessDenied)",
        ">AuthorizationPermissionMismatch<",
    ],
    advice: "access was denied; check that the credentials are valid and may read, write and delete objects, and list the bucket",
    permanent: true,
};

/// The first match wins.
const CAUSES: &[Cause] = &[
    NO_BUCKET,
    Cause {
        signs: &[crate::root::GONE],
        advice: "the store's directory is gone; put it back, or restart if a complete copy has taken its place",
        permanent: true,
    },
    VERSION_LIMIT,
    UNIMPLEMENTED,
    Cause {
        signs: &[">InvalidObjectState<", ">BlobArchived<", ">BlobBeingRehydrated<"],
        advice: "the object is archived; restore it, and remove the rule that moves objects to an archive class or tier",
        permanent: true,
    },
    Cause {
        signs: &["QuotaExceeded<", ">XMinioStorageFull<", "status code: 507"],
        advice: "the store is full or its quota is used up; free space or raise the quota",
        permanent: true,
    },
    Cause {
        signs: &[
            ">BlobImmutableDueTo",
            ">RetentionPolicyNotMet<",
            ">ObjectUnderActiveHold<",
            "protected by object lock",
        ],
        advice: "a retention policy or hold locks the object; use a bucket whose objects may be replaced and deleted",
        permanent: true,
    },
    Cause {
        signs: &[">KMS.", "perform: kms:", ">CloudKms", ">KeyVault"],
        advice: "the store cannot use the bucket's encryption key; check that the key is enabled and its policy allows this use",
        permanent: false,
    },
    Cause {
        signs: &[
            "AccountProblem<",
            ">AllAccessDisabled<",
            ">UserSuspended<",
            ">AccountIsDisabled<",
            ">ContainerDisabled<",
        ],
        advice: "the provider has disabled the account or bucket; check its status and billing",
        permanent: true,
    },
    Cause {
        signs: &[">EntityTooLarge<", "status code: 413"],
        advice: "the store or a proxy refuses a request of this size; raise its limit",
        permanent: true,
    },
    Cause {
        signs: &["non-partial response when range requested"],
        advice: "the store or a proxy ignores the Range header; upgrade or replace it",
        permanent: true,
    },
    Cause {
        signs: &["/latest/api/token", "/latest/meta-data/"],
        advice: "no credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or attach a role \
                 (AWS_PROFILE and ~/.aws are not read)",
        permanent: false,
    },
    Cause {
        signs: &["/computeMetadata/", "/metadata/identity/"],
        advice: "no credentials were found; set GOOGLE_APPLICATION_CREDENTIALS or AZURE_STORAGE_ACCOUNT_KEY, \
                 or attach an identity",
        permanent: false,
    },
    Cause {
        signs: &[">SignatureDoesNotMatch<"],
        advice: "the secret key is wrong; check AWS_SECRET_ACCESS_KEY",
        permanent: true,
    },
    Cause {
        signs: &[">InvalidAccessKeyId<"],
        advice: "the access key is unknown; check AWS_ACCESS_KEY_ID and the endpoint",
        permanent: true,
    },
    Cause {
        signs: &[">ExpiredToken<", ">InvalidToken<"],
        advice: "the session token is expired or invalid; renew the credentials",
        permanent: false,
    },
    Cause {
        signs: &[">RequestTimeTooSkewed<"],
        advice: "this host's clock differs from the store's; synchronize it",
        permanent: true,
    },
    Cause {
        signs: &[
            ">AuthorizationHeaderMalformed<",
            ">PermanentRedirect<",
            "incorrectly configured region",
        ],
        advice: "the bucket is in another region; set ?region= in the store address",
        permanent: true,
    },
    Cause {
        signs: &[">AuthenticationFailed<"],
        advice: "the account key or token was rejected; check the credentials and this host's clock",
        permanent: true,
    },
    DENIED,
    Cause {
        signs: &["URL scheme is not allowed"],
        advice: "the endpoint does not use HTTPS; to allow that, set AWS_ALLOW_HTTP or AZURE_ALLOW_HTTP to true",
        permanent: true,
    },
    Cause {
        signs: &["invalid peer certificate"],
        advice: "the endpoint's TLS certificate is not trusted; check the host name and this host's CA certificates",
        permanent: false,
    },
    Cause {
        signs: &["received corrupt message of type InvalidContentType"],
        advice: "the endpoint does not speak TLS; check its scheme and port",
        permanent: false,
    },
    Cause {
        signs: &["unknown variant `$text`"],
        advice: "the endpoint does not respond like an object store; check its address and any proxy",
        permanent: false,
    },
    Cause {
        signs: &["error sending request"],
        advice: "the endpoint is unreachable; check the store address, the network and any proxy",
        permanent: false,
    },
];

impl Cause {
    fn matches(&self, text: &str) -> bool {
        self.signs.iter().any(|sign| text.contains(sign))
    }
}

/// The error and those of its sources that add something, on one line.
fn text(error: &object_store::Error) -> String {
    use object_store::Error::{AlreadyExists, Generic, PermissionDenied, Unauthenticated};
    let mut text = match error {
        // The library's own words guess the cause from the status.
        Generic { source, .. }
        | AlreadyExists { source, .. }
        | PermissionDenied { source, .. }
        | Unauthenticated { source, .. } => source.to_string(),
        _ => error.to_string(),
    };
    // The provider's response says it all, and the rest only repeats it.
    let response_end = text.find("</Error>").map(|end| end + "</Error>".len());
    if let Some(end) = response_end {
        text.truncate(end);
        return text.replace(['\r', '\n'], " ");
    }
    for source in std::iter::successors(error.source(), |&source| source.source()) {
        let more = source.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
    }
    text.replace(['\r', '\n'], " ")
}

fn is_forbidden(text: &str) -> bool {
    text.contains("403 Forbidden") || text.contains("401 Unauthorized")
}

fn find(text: &str) -> Option<&'static Cause> {
    let known = CAUSES.iter().find(|cause| cause.matches(text));
    known.or_else(|| (is_forbidden(text) && !text.contains("<Code>")).then_some(&DENIED))
}

pub(crate) fn explain(error: &object_store::Error) -> String {
    let text = text(error);
    match find(&text) {
        Some(cause) => format!("{} ({text})", cause.advice),
        None => text,
    }
}

/// The cause and its remedy alone, if the cause is a known one.
pub(crate) fn advice(error: &object_store::Error) -> Option<&'static str> {
    find(&text(error)).map(|cause| cause.advice)
}

/// The advice, or else the store's own message.
pub(crate) fn summary(error: &object_store::Error) -> String {
    advice(error).map_or_else(|| text(error), str::to_owned)
}

pub(crate) fn is_permanent(error: &object_store::Error) -> bool {
    let text = text(error);
    find(&text).map_or_else(|| is_forbidden(&text), |cause| cause.permanent)
}

pub(crate) fn is_denied(error: &object_store::Error) -> bool {
    advice(error) == Some(DENIED.advice)
}

pub(crate) fn is_unimplemented(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotImplemented { .. }) || UNIMPLEMENTED.matches(&text(error))
}

/// Whether another write may be the cause.
pub(crate) fn is_conflict(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::AlreadyExists { .. }) && advice(error).is_none()
}

/// Whether the object is missing, as opposed to the whole bucket.
pub(crate) fn is_missing_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { .. }) && !NO_BUCKET.matches(&text(error))
}

/// Whether the store asks for fewer requests. S3 can also say so in a response with status 200, or for one key of a deletion.
pub(crate) fn is_throttling(error: &object_store::Error) -> bool {
    let text = text(error);
    [
        "status code: 503",
        "status code: 429",
        ">SlowDown<",
        "code: SlowDown",
    ]
    .iter()
    .any(|sign| text.contains(sign))
}

pub(crate) fn is_version_limit(error: &object_store::Error) -> bool {
    VERSION_LIMIT.matches(&text(error))
}
