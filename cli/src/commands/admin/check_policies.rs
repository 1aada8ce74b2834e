//! `tenfour admin check-policies`: lists the statements of stored policies that can never apply.

use anyhow::Result;
use serde_json::{Value, json};
use tenfour_access::policy::Finding;
use tenfour_daemon::connect::{ClusterArguments, connect};
use tenfour_daemon::exit::CheckFailed;
use tenfour_ops::policy_check::findings;

/// Options of `tenfour admin check-policies`.
#[derive(clap::Args, Clone, Debug)]
pub struct CheckPoliciesArguments {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    which: ClusterArguments,
}

/// Prints the findings, and fails if there are any.
pub async fn run(arguments: CheckPoliciesArguments) -> Result<()> {
    let config = connect(&arguments.which.load_cluster_section()?)
        .await?
        .refresh_config()
        .await?;
    let findings = findings(&config);
    let mut rows = Vec::new();
    for (
        policy,
        Finding {
            statement,
            is_deny,
            problem,
        },
    ) in &findings
    {
        let effect = if *is_deny { "Deny" } else { "Allow" };
        if arguments.json {
            rows.push(
                json!({ "policy": policy, "statement": statement, "effect": effect, "problem": problem }),
            );
        } else {
            // Policies are user input, so replace control characters before printing them to the
            // terminal.
            let line = format!("{policy}, {statement} ({effect}): {problem}");
            println!("{}", line.replace(char::is_control, "\u{fffd}"));
        }
    }
    if arguments.json {
        println!("{:#}", Value::Array(rows));
    } else if findings.is_empty() {
        println!("no problems found");
    }
    if findings.is_empty() {
        Ok(())
    } else {
        Err(CheckFailed.into())
    }
}
