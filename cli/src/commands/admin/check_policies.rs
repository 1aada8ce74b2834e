//! `tenfour admin check-policies`: lists the statements in stored policies that can never match a
//! request.

use crate::commands::session::Session;
use anyhow::Result;
use serde_json::{Value, json};
use tenfour_access::policy::LintFinding;
use tenfour_daemon::exit::CheckFailed;
use tenfour_ops::policy_check::lint_stored_policies;

/// Prints each statement that can never match, and fails if there are any.
pub async fn run(session: &Session) -> Result<()> {
    let config = session.metadata().await?.refresh_config().await?;
    let findings = lint_stored_policies(&config);
    let mut json_findings = Vec::new();
    for (
        policy,
        LintFinding {
            statement_label,
            is_deny,
            problem,
        },
    ) in &findings
    {
        let effect = if *is_deny { "Deny" } else { "Allow" };
        json_findings.push(json!({ "policy": policy, "statement": statement_label, "effect": effect, "problem": problem }));
        // Policies are user input. Replace control characters, so that a policy cannot inject lines
        // into the output.
        let line = format!("{policy}, {statement_label} ({effect}): {problem}");
        session.print(line.replace(char::is_control, "\u{fffd}"));
    }
    session.set_result(Value::Array(json_findings));
    if findings.is_empty() {
        session.print("no problems found");
        Ok(())
    } else {
        Err(CheckFailed.into())
    }
}
