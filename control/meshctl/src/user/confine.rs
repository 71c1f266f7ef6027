//! `meshctl user confine`: shows and changes the bounds of a deployer's stacks.

use anyhow::{Result, ensure};
use clap::Args;
use mesh_api::Confinement;

use crate::{
    client::Client,
    output::{ObjectFormat, aligned, memory_size, object, verbatim},
    service::resources::{bytes, cpus},
};

#[derive(Debug, Args)]
pub(crate) struct ConfineArgs {
    /// The most tasks that run at once; 0 means unlimited
    #[arg(long, value_name = "NUMBER")]
    limit_tasks: Option<u64>,
    /// The most that the tasks' CPU limits add up to, like 2.5; 0 means unlimited
    #[arg(long, value_parser = cpus, value_name = "CPUS")]
    limit_cpu: Option<i64>,
    /// The most that the tasks' memory limits add up to, like 8g; 0 means unlimited
    #[arg(long, value_parser = bytes, value_name = "BYTES")]
    limit_memory: Option<i64>,
    /// Give every task this placement constraint (may be repeated)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_add: Vec<String>,
    /// Remove a constraint (may be repeated)
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_rm: Vec<String>,
    /// The widest inbound rules, besides the service's own stack; '' removes the bound
    #[arg(long, value_name = "RULES")]
    allow_from: Option<String>,
    /// The widest outbound rules, besides the service's own stack; '' removes the bound
    #[arg(long, value_name = "RULES")]
    allow_to: Option<String>,
    /// Print `json` or a Go template instead of text
    #[arg(long, value_name = "FORMAT")]
    format: Option<ObjectFormat>,
    /// Name or id; without it, show your own bounds
    pub(super) user: Option<String>,
}

impl ConfineArgs {
    /// Applies the flags to the confinement at `path`, and prints the result.
    pub(super) async fn run(&self, client: &Client, path: &str) -> Result<()> {
        let mut confinement: Confinement = client.get(path).await?;
        let changed = self.apply(confinement.clone())?;
        if changed != confinement {
            ensure!(self.user.is_some(), "name the user whose bounds are to change");
            client.post_unit(path, Some(&changed)).await?;
            confinement = client.get(path).await?;
        }
        match &self.format {
            Some(format) => object(&confinement, format),
            None => lines(&confinement).into_iter().try_for_each(verbatim),
        }
    }

    fn apply(&self, mut it: Confinement) -> Result<Confinement> {
        it.tasks = self.limit_tasks.unwrap_or(it.tasks);
        it.nano_cpus = self.limit_cpu.map_or(Ok(it.nano_cpus), u64::try_from)?;
        it.memory_bytes = self.limit_memory.map_or(Ok(it.memory_bytes), u64::try_from)?;
        let is_same =
            |a: &str, b: &str| a.replace(' ', "").eq_ignore_ascii_case(&b.replace(' ', ""));
        for constraint in &self.constraint_rm {
            let has = it.constraints.iter().any(|other| is_same(other, constraint));
            ensure!(has, "the user does not have the constraint {constraint}");
        }
        let changed = || self.constraint_rm.iter().chain(&self.constraint_add);
        it.constraints.retain(|constraint| !changed().any(|other| is_same(other, constraint)));
        it.constraints.extend(self.constraint_add.iter().cloned());
        it.allow_from = self.allow_from.clone().unwrap_or(it.allow_from);
        it.allow_to = self.allow_to.clone().unwrap_or(it.allow_to);
        Ok(it)
    }
}

fn lines(it: &Confinement) -> Vec<String> {
    let used = it.usage.unwrap_or_default();
    let limit = |limit: u64, used: u64, show: fn(u64) -> String| match limit {
        0 => "unlimited".to_owned(),
        _ => format!("{} ({} in use)", show(limit), show(used)),
    };
    let or = |text: &str, empty: &str| if text.is_empty() { empty } else { text }.to_owned();
    let rows = [
        ("Tasks:", limit(it.tasks, used.tasks, |tasks| tasks.to_string())),
        ("CPUs:", limit(it.nano_cpus, used.nano_cpus, |nanos| (nanos as f64 / 1e9).to_string())),
        ("Memory:", limit(it.memory_bytes, used.memory_bytes, memory_size)),
        ("Constraints:", or(&it.constraints.join(", "), "none")),
        ("Allow from:", or(&it.allow_from, "not confined")),
        ("Allow to:", or(&it.allow_to, "not confined")),
    ];
    aligned(&rows.map(|(name, value)| vec![name.to_owned(), value]), |_, _, _| None)
}
