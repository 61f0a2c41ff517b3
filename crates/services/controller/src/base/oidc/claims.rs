//! Which claims of a verified token may give a role.

use anyhow::{Context, ensure};
use serde_json::Value;

/// Claims that a user can set to any value. The provider vouches for one with `NAME_verified`.
const CONTACTS: [&str; 2] = ["email", "phone_number"];

fn find<'a>(claims: &'a Value, name: &str) -> &'a Value {
    // Some providers name claims by URLs, which have dots.
    claims
        .get(name)
        .unwrap_or_else(|| name.split('.').fold(claims, |value, key| &value[key]))
}

/// Some providers send Booleans as text.
fn is_true(value: &Value) -> bool {
    value.as_bool() == Some(true) || value.as_str() == Some("true")
}

/// Whether the provider has verified a claim; none if it does not say.
fn is_verified(claims: &Value, name: &str) -> Option<bool> {
    let is_address = *find(claims, name) == claims["email"];
    // Entra ID has only `xms_edov`.
    let of_address = [&claims["email_verified"], &claims["xms_edov"]]
        .into_iter()
        .filter(|_| is_address);
    let mut flags = std::iter::once(find(claims, &format!("{name}_verified"))).chain(of_address);
    flags.find(|flag| !flag.is_null()).map(is_true)
}

/// The caller's name in the audit log.
pub(super) fn principal_name(claims: &Value) -> anyhow::Result<String> {
    let subject = claims["sub"].as_str().context("`sub` is not text")?;
    Ok(match claims["email"].as_str() {
        Some(email) if is_verified(claims, "email") != Some(false) => format!("oidc:{subject} ({email})"),
        _ => format!("oidc:{subject}"),
    })
}

/// The values of the claim `name`, if they may be looked up in `roles`.
pub(super) fn role_values<'a>(claims: &'a Value, name: &str) -> anyhow::Result<&'a [Value]> {
    let claim = find(claims, name);
    if claim.is_null() {
        let is_overage =
            claims["_claim_names"].get(name).is_some() || name == "groups" && is_true(&claims["hasgroups"]);
        ensure!(
            !is_overage,
            "the provider left the claim `{name}` out of the token, as Entra ID does for a member of more than 200 groups; \
             assign application roles and set `roles_claim = \"roles\"`"
        );
        return Ok(&[]);
    }
    let is_contact = name
        .rsplit(['.', '/', ':'])
        .next()
        .is_some_and(|last| CONTACTS.contains(&last));
    ensure!(
        !is_contact || is_verified(claims, name) == Some(true),
        "the claim `{name}` gives a role only if `{name}_verified` is true; verify it at the provider, or assign roles by `sub`"
    );
    Ok(claim
        .as_array()
        .map_or(std::slice::from_ref(claim), Vec::as_slice))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_contact_gives_a_role_only_if_the_provider_verified_it() {
        let url = "https://example.com/email";
        for (name, mut claims, is_accepted) in [
            ("email", json!({ "email_verified": true }), true),
            ("email", json!({ "email_verified": "true" }), true),
            ("email", json!({ "xms_edov": true }), true),
            ("email", json!({}), false),
            ("email", json!({ "email_verified": "false" }), false),
            (
                "email",
                json!({ "email_verified": false, "xms_edov": true }),
                false,
            ),
            (url, json!({ url: "a@b", "email_verified": true }), true),
            (url, json!({ url: "c@d", "email_verified": true }), false),
            (
                "u.email",
                json!({ "u": { "email": "c@d", "email_verified": true } }),
                true,
            ),
            (
                "phone_number",
                json!({ "phone_number": "1", "email_verified": true }),
                false,
            ),
            (
                "groups",
                json!({ "groups": ["dba"], "email_verified": false }),
                true,
            ),
        ] {
            claims["email"] = "a@b".into();
            let count = role_values(&claims, name).ok().map(<[_]>::len);
            assert_eq!(count, is_accepted.then_some(1), "{name} of {claims}");
        }
    }

    #[test]
    fn an_unverified_address_does_not_name_the_caller() {
        for (flag, name) in [(true, "oidc:u (a@b)"), (false, "oidc:u")] {
            let claims = json!({ "sub": "u", "email": "a@b", "email_verified": flag });
            assert_eq!(principal_name(&claims).unwrap(), name);
        }
    }

    #[test]
    fn a_group_overage_is_explained_and_does_not_affect_application_roles() {
        for mut claims in [
            json!({ "_claim_names": { "groups": "src1" } }),
            json!({ "hasgroups": true }),
        ] {
            claims["roles"] = json!(["dba"]);
            let error = role_values(&claims, "groups").unwrap_err().to_string();
            assert!(error.contains("application roles"), "{error}");
            assert_eq!(role_values(&claims, "roles").unwrap(), [json!("dba")]);
        }
    }
}
