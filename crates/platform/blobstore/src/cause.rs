//! Turns a client library error into its cause and a remedy.
//!
//! `object_store` keeps the response in a private type, and reports a missing bucket like a missing object. The provider's
//! error code is therefore taken from the text of the error.

use std::error::Error;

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

/// The first match wins.
const CAUSES: &[Cause] = &[
    NO_BUCKET,
    VERSION_LIMIT,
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
        signs: &["403 Forbidden", "401 Unauthorized"],
        advice: "access was denied; check that the credentials are valid and may read, write, list and delete objects",
        permanent: true,
    },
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
    let mut text = error.to_string();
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

fn find(text: &str) -> Option<&'static Cause> {
    CAUSES.iter().find(|cause| cause.matches(text))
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

pub(crate) fn is_permanent(error: &object_store::Error) -> bool {
    find(&text(error)).is_some_and(|cause| cause.permanent)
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
