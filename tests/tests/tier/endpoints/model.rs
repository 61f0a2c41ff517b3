//! Random operations on branches, against a model of what each name's clients saw over time.
//!
//! `LAKEBED_CAMPAIGN_SEED` chooses the sequence, and `LAKEBED_MODEL_ROUNDS` how often each operation occurs.

use lakebed_pgtest::{Installation, bin_dir, wait_until};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::{Hosted, PASSWORD};
use crate::campaign::number;
use crate::major_upgrade::install_18;

const ROWS: &str = "select string_agg(n::text, ',' order by n) from t";
const NOW: &str = r#"select to_char(now() at time zone 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"')"#;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Create,
    Restore,
    Reset,
    Rename,
    RestoreSnapshot,
    Delete,
    Expire,
    Switch,
}

#[derive(Clone, Debug)]
struct Observation {
    time: String,
    rows: String,
}

struct Branch {
    name: String,
    rows: String,
    past: Vec<Observation>,
}

struct Model {
    cluster: Hosted,
    random: StdRng,
    branches: Vec<Branch>,
    writes: u32,
}

impl Model {
    fn run(&self, command: &str) -> String {
        println!("lakebed {command}");
        self.cluster.run(&command.split(' ').collect::<Vec<_>>())
    }

    fn psql(&self, branch: usize, options: &[&str], statements: &[&str]) -> Result<String, String> {
        let name = format!("acme/{}", self.branches[branch].name);
        let mut command = self.cluster.command(&["psql", &name]);
        command.args(options).args(["--", "-XqAt", "-vON_ERROR_STOP=1"]);
        command.args(statements.iter().flat_map(|statement| ["-c", statement]));
        let output = command
            .env("PGPASSWORD", PASSWORD)
            .env("PATH", bin_dir())
            .output()
            .unwrap();
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    /// Checks the present rows, and remembers them.
    fn observe(&mut self, branch: usize) {
        let output = self.psql(branch, &[], &[NOW, ROWS]).unwrap();
        let (time, rows) = output.split_once('\n').unwrap();
        let branch = &mut self.branches[branch];
        assert_eq!(rows, branch.rows, "{}", branch.name);
        branch.past.push(Observation {
            time: time.to_owned(),
            rows: rows.to_owned(),
        });
    }

    fn write(&mut self, branch: usize) {
        self.writes += 1;
        self.psql(branch, &[], &[&format!("insert into t values ({})", self.writes)])
            .unwrap();
        self.branches[branch].rows += &format!(",{}", self.writes);
        self.observe(branch);
    }

    fn read(&self, branch: usize, then: &Observation) -> Result<(), String> {
        let rows = self.psql(branch, &["--at", &then.time], &[ROWS])?;
        assert_eq!(rows, then.rows, "{} at {}", self.branches[branch].name, then.time);
        Ok(())
    }

    fn step(&mut self, operation: Operation) {
        let mut at = self.random.random_range(0..self.branches.len());
        let Branch { name, rows, past } = &self.branches[at];
        let then = past[self.random.random_range(0..past.len())].clone();
        let (name, rows, new) = (name.clone(), rows.clone(), format!("b{}", self.writes));
        match operation {
            Operation::Create => {
                self.run(&format!(
                    "branch create acme/{new} --from={name} --at={}",
                    then.time
                ));
                at = self.branches.len();
                self.branches.push(Branch {
                    name: new,
                    rows: then.rows,
                    past: Vec::new(),
                });
            }
            Operation::Restore => {
                self.run(&format!(
                    "restore acme/{name} --at={} --keep-as={new} --keep-for=1s",
                    then.time
                ));
                self.branches[at].rows = then.rows;
            }
            Operation::Reset => {
                let from = &self.branches[(at + 1) % self.branches.len()];
                self.run(&format!("branch reset acme/{name} --from={}", from.name));
                self.branches[at].rows = from.rows.clone();
            }
            Operation::Rename => {
                self.run(&format!("branch rename acme/{name} {new}"));
                self.branches[at].name = new;
            }
            Operation::RestoreSnapshot => {
                self.run(&format!("snapshot create acme/{name} --name={new}"));
                self.write(at);
                self.run(&format!("snapshot restore acme/{new}"));
                self.branches[at].rows = rows;
            }
            Operation::Delete => {
                self.run(&format!("branch delete acme/{name} --keep-children"));
                self.observe((at + 1) % self.branches.len());
                self.run(&format!("branch undelete acme/{name}"));
            }
            Operation::Expire => {
                self.run(&format!("branch create acme/{new} --from={name} --ttl=1s"));
                wait_until("the expiry", || {
                    let deleted = self
                        .cluster
                        .json(&["branch", "list", "--tenant=acme", "--deleted"]);
                    deleted.iter().any(|branch| branch["name"] == new)
                });
                self.run(&format!("branch undelete acme/{new}"));
                at = self.branches.len();
                self.branches.push(Branch {
                    name: new,
                    rows,
                    past: Vec::new(),
                });
            }
            Operation::Switch => {
                if self
                    .psql(at, &[], &["show server_version"])
                    .unwrap()
                    .starts_with("15")
                {
                    self.run(&format!("branch upgrade acme/{name} --to=18 --switch"));
                }
            }
        }
        self.observe(at);
        self.write(at);
    }
}

#[test]
fn a_new_endpoint_in_the_past_postpones_the_expiry_of_its_backup() {
    let cluster = Hosted::start(&["a1"]);
    cluster.sql("acme-main", "create table t ()");
    let at = format!("--at={}", cluster.sql("acme-main", NOW));
    cluster.sql("acme-main", "drop table t");
    cluster.run(&["restore", "acme/main", &at, "--keep-as=old", "--keep-for=1s"]);
    cluster.run(&["branch", "create", "acme/later", "--ttl=6s"]);
    wait_until("a later expiry", || {
        cluster.run(&["endpoint", "create", "then", "--branch=acme/main", &at]);
        cluster.run(&["endpoint", "delete", "then"]);
        let deleted = cluster.json(&["branch", "list", "--tenant=acme", "--deleted"]);
        assert!(
            deleted.iter().all(|branch| branch["name"] == "later"),
            "{deleted:?}"
        );
        !deleted.is_empty()
    });
}

#[test]
fn every_name_has_the_rows_that_its_clients_saw() {
    use Operation::*;
    let cluster = Hosted::start(&["a1"]);
    install_18(&cluster, &Installation::upgrading_18().bin_dir);
    cluster.sql("acme-main", "create table t as select 0 n");
    let main = Branch {
        name: "main".to_owned(),
        rows: "0".to_owned(),
        past: Vec::new(),
    };
    let random = StdRng::seed_from_u64(number("LAKEBED_CAMPAIGN_SEED", 1));
    let mut model = Model {
        cluster,
        random,
        branches: vec![main],
        writes: 0,
    };
    model.write(0);
    model.step(Create);
    let mut operations = [
        Create,
        Restore,
        Restore,
        Reset,
        Rename,
        RestoreSnapshot,
        Delete,
        Expire,
        Switch,
    ]
    .repeat(number("LAKEBED_MODEL_ROUNDS", 1) as usize);
    operations.shuffle(&mut model.random);
    operations.into_iter().for_each(|operation| model.step(operation));
    for (at, branch) in model.branches.iter().enumerate() {
        for then in &branch.past {
            assert_eq!(model.read(at, then), Ok(()), "{} at {then:?}", branch.name);
        }
    }
    wait_until("those reads to leave no branch", || {
        !model
            .run("branch list --tenant=acme --deleted")
            .contains("-past-")
    });

    // As history expires, a time gives the right rows until it is refused.
    let then = model.branches[0].past.pop().unwrap();
    model.write(0);
    model.run("tenant set acme --window=1s");
    wait_until("that time to expire", || {
        let result = model.read(0, &then);
        result.is_err_and(|error| error.contains("history"))
    });
    // The others outlive the first branch.
    let first = model.branches.remove(0);
    model.run(&format!(
        "branch delete acme/{} --keep-children --purge",
        first.name
    ));
    (0..model.branches.len()).for_each(|at| model.write(at));
}
