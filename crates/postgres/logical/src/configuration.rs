//! The part of a server's configuration that an application depends on: its access rules, and the settings that change results.

use std::collections::BTreeMap;

use lakebed_catalog::server::{self, Rights, Rules};
use lakebed_pgconf::access::{HIDDEN_QUOTES, REPORTED_RULES, SEES_CLIENTS};
use lakebed_pgconf::syntax;

use crate::finding::{Finding, Severity};
use crate::installed;
use crate::session::Session;

/// Custom settings count too.
pub(crate) const CHANGE_RESULTS: &str = "timezone timezone_abbreviations datestyle intervalstyle search_path default_text_search_config \
    lc_monetary lc_numeric lc_time extra_float_digits bytea_output xmlbinary xmloption standard_conforming_strings backslash_quote \
    array_nulls transform_null_equals quote_all_identifiers gin_fuzzy_search_limit";
pub(crate) const CHANGE_BEHAVIOUR: &str = "default_transaction_isolation default_transaction_deferrable statement_timeout lock_timeout \
    idle_in_transaction_session_timeout lo_compat_privileges max_prepared_transactions max_locks_per_transaction track_commit_timestamp";

#[derive(Clone, Debug, Default)]
pub(crate) struct Configuration {
    pub(crate) settings: BTreeMap<String, String>,
    /// `None` if they cannot be read.
    pub(crate) rules: Option<String>,
    rejected_methods: Option<String>,
    pub(crate) has_custom_settings: bool,
}

impl Configuration {
    /// Adds what a session without options sees. Each database hides the settings that it overrides.
    pub(crate) async fn read(&mut self, session: Session) -> anyhow::Result<()> {
        session
            .execute("begin isolation level read committed; set search_path = pg_catalog")
            .await?;
        let rights: Rights = session.get(server::rights()).await?;
        self.has_custom_settings |= rights.files;
        if rights.rules {
            let Rules { text, rejected, .. } = session.get(server::rules()).await?;
            (self.rules, self.rejected_methods) = (text, rejected);
        }
        for setting in session.get(server::settings(rights)).await? {
            let mut listed = CHANGE_RESULTS.split(' ').chain(CHANGE_BEHAVIOUR.split(' '));
            if setting.is_custom && syntax::is_name(&setting.name) || listed.any(|name| name == setting.name)
            {
                self.settings.insert(setting.name, setting.value);
            }
        }
        Ok(())
    }

    /// For `postgresql.conf`.
    pub(crate) fn lines(&self) -> String {
        let lines = self
            .settings
            .iter()
            .map(|(name, value)| syntax::assignment(name, value));
        lines
            .chain([syntax::assignment(
                SEES_CLIENTS,
                if self.rules.is_some() { "on" } else { "off" },
            )])
            .collect()
    }

    pub(crate) fn rules_file(&self) -> Option<String> {
        self.rules
            .as_ref()
            .map(|rules| format!("{REPORTED_RULES}{rules}\n"))
    }

    /// What a copy with this configuration lacks. `grant` gives the statement that lets the follower call a function.
    pub(crate) async fn findings(&self, grant: impl Fn(&str) -> Option<String>) -> Vec<Finding> {
        let mut findings = Vec::new();
        if !self.has_custom_settings {
            findings.push(Severity::Warning.finding(
                "configuration",
                "the role cannot read the server's custom settings, or those that its own defaults override, so the copy lacks them",
                grant("pg_show_all_file_settings").unwrap_or_else(|| "set those that you need with ALTER DATABASE".to_owned()),
            ));
        }
        if self.rules.is_none() {
            findings.push(Severity::Warning.finding(
                "access-rules",
                "pg_hba.conf cannot be read, so the copy admits every role with its password from any address",
                grant("pg_hba_file_rules").unwrap_or_else(|| "lakebed endpoint update NAME --allow NETWORKS".to_owned()),
            ));
        } else {
            findings.push(Severity::Note.finding("access-rules", HIDDEN_QUOTES[0], HIDDEN_QUOTES[1]));
        }
        if let Some(methods) = self.rules.as_ref().and(self.rejected_methods.as_ref()) {
            let message = format!("the copy rejects the clients of pg_hba.conf's rules for {methods}");
            findings.push(Severity::Warning.finding(
                "access-rules",
                message,
                "give them a password, and a rule for it",
            ));
        }
        for (name, locale) in self.settings.iter().filter(|(name, _)| name.starts_with("lc_")) {
            if !installed::has_locale(locale).await {
                let message = format!("{name} is {locale}, a locale that the agent lacks");
                findings.push(Severity::Error.finding("locale", message, installed::LOCALE_ADVICE));
            }
        }
        findings
    }
}
