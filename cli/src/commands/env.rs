//! `morpheus env`: lists the names of the environment variables of a forest's engines, and sets their values.

use std::path::PathBuf;

use clap::Args;
use forest_core::registry::Registry;
use serde_json::json;

use crate::failure::Failure;
use crate::forest::gifts::variables;
use crate::forest::provider::Provider;
use crate::forest::record::Plan;
use crate::provider::{Context, OnForest};
use crate::ui::Done;

/// Arguments of `morpheus env`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  morpheus env grove
  morpheus env grove API_KEY")]
pub struct Env {
    /// Name of the forest
    pub forest: String,
    /// Variables to set, with their values taken from your environment
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Also set the variables in this file of NAME=value lines; only you may have access to the file
    #[arg(long, value_name = "FILE")]
    pub env_file: Option<PathBuf>,
}

impl OnForest for Env {
    async fn run<P: Provider>(
        &self,
        provider: &P,
        _: Registry,
        mut plan: Plan<P::Programs>,
        cx: &Context<'_>,
    ) -> Result<Done, Failure> {
        let values = variables(&self.names, self.env_file.as_deref(), cx.env)?;
        let mut next = String::new();
        if !values.is_empty() {
            let _held = provider.hold(&plan.id, false)?;
            plan = Plan::live(&provider.read()?, &plan.id)?;
            provider.store().put_variables(&plan.id, &values)?;
            next = format!("\n{}", provider.endow(&plan, &values, &mut cx.ui.progress()).await?);
        }
        let (forest, secrets) = (&plan.id, provider.store().secrets(&plan.id)?);
        let names: Vec<&str> = secrets.variables().collect();
        let changed: Vec<&str> = values.iter().map(|(name, _)| name.as_str()).collect();
        let given = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let text = format!("engine environment variables of {forest}: {given}{next}");
        Ok(Done::new(json!({"forest_id": forest.as_str(), "variables": names, "changed": changed}), text))
    }
}
