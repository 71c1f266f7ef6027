//! The demo's check of a stack that has a database, a secret and a volume.

use anyhow::{Result, ensure};

use super::Demo;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/demo/stack.yml");

impl Demo {
    pub(super) fn stack(&self) -> Result<String> {
        self.push("postgres")?;
        let secret = "head -c 18 /dev/urandom | base64 | meshctl secret create password -";
        self.on("m1", &["sh", "-c", secret])?;
        for release in ["RELEASE=1", "RELEASE=2"] {
            self.progress(release);
            self.on("m1", &["env", release, "meshctl", "stack", "deploy", "-c", FILE, "shop"])?;
        }
        let rows = |password: &str| {
            let query = "psql -h db -U postgres -Atc 'select name from releases order by name'";
            self.in_task("shop_db.1", &["sh", "-c", &format!("PGPASSWORD={password} {query}")])
        };
        let persisted = rows("$(cat /run/secrets/password)")?;
        ensure!(persisted == "1\n2", "the rows of two deployments are {persisted:?}");
        ensure!(rows("wrong").is_err(), "the database accepts a wrong password");
        Ok("PostgreSQL accepts only its secret, and keeps its rows across an update".to_owned())
    }
}
