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

/// `env`
#[derive(Debug, Args)]
pub struct Env {
    /// The forest
    pub forest: String,
    /// Variables that get the value that they have here
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// And those in this file of NAME=value lines, which only you can read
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
        let given = if names.is_empty() { "no variables".to_owned() } else { names.join(", ") };
        let text = format!("the engines of {forest} are given {given}{next}");
        Ok(Done::new(json!({"forest_id": forest.as_str(), "variables": names, "changed": changed}), text))
    }
}
