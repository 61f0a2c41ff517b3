//! A developer's daily commands, through a saved context.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use lakebed_pgtest::{bin_dir, free_port, temp_dir, wait_until};
use lakebed_tests::{build_dir, http_answer};
use serde_json::Value;

use super::{Up, sql};

/// A user with this home directory.
struct User<'a>(&'a Path);

impl User<'_> {
    fn shell(&self, shell: &str, script: &str) -> Output {
        let deploy = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
        let path = format!(
            "{}:{}:{deploy}:/usr/bin:/bin",
            build_dir().display(),
            bin_dir().display()
        );
        let mut command = Command::new(shell);
        command.args(["-c", script]).current_dir(self.0).env_clear();
        command
            .env("PATH", path)
            .env("HOME", self.0)
            .env("PGHOST", self.0);
        command.output().unwrap()
    }

    fn run(&self, script: &str) -> String {
        let output = self.shell("bash", script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    fn json(&self, arguments: &str) -> Value {
        serde_json::from_str(&self.run(&format!("lakebed {arguments} --output json"))).unwrap()
    }

    fn problem(&self, arguments: &str) -> Value {
        let output = self.shell("bash", &format!("lakebed {arguments} --output json"));
        assert!(
            !output.status.success() && output.stdout.is_empty(),
            "{arguments}: {output:?}"
        );
        let text = String::from_utf8(output.stderr).unwrap();
        serde_json::from_str(text.lines().last().unwrap()).unwrap()
    }
}

#[test]
fn a_developer_works_through_a_saved_context() {
    let home = temp_dir();
    fs::set_permissions(home.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let up = Up::start(&home.path().join("up"), free_port());
    let user = User(home.path());
    user.run("lakebed login --dir up --name mine");
    connection_strings(&user);
    names(&user);
    shapes(&user);
    completion(&user);
    pull_request(&user);
    up.interrupt();
}

#[test]
fn a_terminal_does_not_echo_a_token() {
    let home = temp_dir();
    // The prompt precedes the change of the terminal's mode.
    let script = "zmodload zsh/zpty
        zpty -e z 'tty >name; lakebed login lakebed://127.0.0.1:1 --name x --credentials . --with-token'
        zpty -r z _ '*token: *'
        repeat 1200 { [[ $(stty -a -F $(<name)) == *' -echo '* ]] && break; sleep 0.1 }
        zpty -w z confidential; zpty -r z";
    let shown = String::from_utf8(User(home.path()).shell("zsh", script).stdout).unwrap();
    assert!(
        shown.contains("not a token") && !shown.contains("confidential"),
        "{shown}"
    );
}

fn connection_strings(user: &User) {
    let main = user.run("lakebed tenant create acme --shards 1 --quiet");
    let created = user.run("lakebed tenant create acme --shards 1 2>messages");
    let tenant = created
        .strip_prefix("connect: ")
        .unwrap()
        .strip_suffix("/main")
        .unwrap();
    assert!(user.run("cat messages").ends_with(&format!("connection: {main}")));
    sql(&main, "create role \"a@b\" login superuser");
    sql(&main, "create database \"c/d\"");
    let before = sql(&main, "select pg_current_wal_flush_lsn()");
    sql(&main, "create table later ()");
    let dev = user.run(&format!("lakebed branch create acme/dev --at {before} --quiet"));
    assert_eq!(sql(&dev, "select to_regclass('later') is null"), "t");
    assert_eq!(user.run("lakebed connection-string acme/dev"), dev);
    let in_dev = |line: &str| user.run(&format!("LAKEBED_CONNECT={tenant}/dev lakebed {line}"));
    assert_eq!(in_dev("connection-string"), dev);
    assert_eq!(in_dev("connection-string main"), main);
    assert_eq!(
        in_dev("psql -- -Atc \"select to_regclass('later') is null\""),
        "t"
    );
    assert!(user.run("lakebed branch show acme/dev").contains(&dev));
    let chosen = user.run("lakebed connection-string acme/dev --role a@b --database c/d");
    assert_eq!(sql(&chosen, "select user, current_database()"), "a@b|c/d");
    assert_eq!(
        user.problem("connection-string acme/dev --pooled")["code"],
        "conflict"
    );
    let pooled = user.json("endpoint update acme/dev --pool-size 2");
    assert_eq!(
        pooled["pooled_connection"],
        user.run("lakebed connection-string acme/dev --pooled")
    );
    portable_strings(user, &dev);
}

fn portable_strings(user: &User, dev: &str) {
    let portable = format!("{}@acme-dev", dev.split_once('?').unwrap().0);
    assert_eq!(sql(&portable, "select to_regclass('later') is null"), "t");
    assert_eq!(
        user.json("endpoint show acme/dev")["portable_connection"],
        portable
    );
    for command in [
        "--portable connection-string acme/dev",
        "branch --portable show acme/dev",
        "endpoint show acme/dev --portable",
        "endpoint list --tenant acme --json --portable",
        "endpoint password acme/dev --portable",
        "tenant create acme --shards 1 --portable",
        "branch create acme/brief --quiet --portable",
        "status --portable",
    ] {
        let printed = user.run(&format!("lakebed {command} 2>&1"));
        let strings: Vec<_> = printed
            .split([' ', '"', '\n'])
            .filter(|it| it.starts_with("postgresql:"))
            .collect();
        assert!(
            !strings.is_empty() && !strings.concat().contains(['%', '?']),
            "{command}: {printed}"
        );
    }
    user.run("lakebed branch delete acme/brief --yes");
    // With its suffix, the database's name is longer than Postgres allows.
    let long = "x".repeat(60) + "@/y";
    sql(dev, &format!("create database \"{long}\""));
    let escaped = user.run(&format!(
        "lakebed connection-string acme/dev --portable --role a@b --database {long} 2>messages"
    ));
    assert!(
        user.run("cat messages")
            .contains("warning: the connection string has a %")
    );
    assert_eq!(
        sql(&escaped, "select user, current_database()"),
        format!("a@b|{long}")
    );
}

fn names(user: &User) {
    assert!(
        user.run("lakebed tenant show acme")
            .contains("branches: dev, main")
    );
    assert_eq!(
        user.json("explain page acme/main base/5/1259 0")["tenant"],
        "acme"
    );
    for command in [
        "connection-string",
        "psql",
        "branch show",
        "branch create",
        "branch delete",
        "branch reset",
        "branch diff",
        "branch activate",
        "branch restore --at now",
        "config show",
        "endpoint password",
        "endpoint list --branch",
        "lake list --branch",
        "safekeeper status",
        "safekeeper abort",
    ] {
        let problem = user.problem(&format!("{command} nobody/main"));
        assert!(
            problem["code"] == "not_found" && problem.to_string().contains("'nobody'"),
            "{command}: {problem}"
        );
        assert_eq!(
            user.problem(&format!("{command} acme/"))["code"],
            "invalid",
            "{command}"
        );
    }
}

fn shapes(user: &User) {
    let layout: Value = serde_json::from_slice(&fs::read(user.0.join("up/lakebed.json")).unwrap()).unwrap();
    let api = format!("127.0.0.1:{}", layout["admin_ports"][0]);
    let get =
        |path: &str| serde_json::from_str::<Value>(&http_answer(&api, &format!("/v1/{path}")).1).unwrap();
    for (command, path) in [
        ("tenant list", "tenants"),
        ("tenant show acme", "tenants/acme"),
        ("branch list --tenant acme", "tenants/acme/branches"),
        ("branch show acme/dev", "tenants/acme/branches/dev"),
        ("config show acme/dev", "tenants/acme/branches/dev/settings"),
        (
            "safekeeper status acme/dev",
            "tenants/acme/branches/dev/safekeepers",
        ),
        ("endpoint list --tenant acme", "endpoints?tenant=acme"),
        ("lake list", "lake/jobs"),
        ("node list", "nodes"),
        ("node rebalance --dry-run", "rebalance"),
        ("audit --since 1d --limit 1", "audit?page_size=1"),
    ] {
        // Sizes and LSNs can change between the two requests.
        wait_until(&format!("`{command}` to equal /v1/{path}"), || {
            let body = get(path);
            user.json(command) == *body.get("items").unwrap_or(&body)
        });
    }
    assert_eq!(user.problem("tenant show nobody"), get("tenants/nobody"));
    let config = "[controller]\nnode_id = 1\ndata_dir = 'data'\nlisten = '127.0.0.1:1'";
    fs::write(user.0.join("valid.toml"), config).unwrap();
    assert_eq!(user.json("controller --check --config valid.toml")["valid"], true);
    for (command, code) in [
        ("tenant list --unknown", "malformed"),
        ("endpoint create ''", "invalid"),
        ("controller --check --config absent.toml", "invalid"),
        ("branch diff acme/main", "conflict"),
    ] {
        assert_eq!(user.problem(command)["code"], code, "{command}");
    }
}

fn completion(user: &User) {
    user.run("lakebed snapshot create acme/main --name launch");
    for (line, expected) in [
        ("snapshot restore acme/l", "acme/launch"),
        ("branch delete ma", "main"),
        ("branch create x --from acme/d", "acme/dev"),
        ("branch delete --pur", "--purge"),
    ] {
        let bash = format!(
            "source <(lakebed completions bash); COMP_LINE='lakebed {line}'; COMP_POINT=${{#COMP_LINE}} COMP_WORDS=($COMP_LINE)
            COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1))
            _lakebed_names lakebed ${{COMP_WORDS[-1]}} ${{COMP_WORDS[-2]}}; echo $COMPREPLY"
        );
        let fish = format!("lakebed completions fish | source; complete -C 'lakebed {line}'");
        // zsh completes only on a terminal. After Tab, Ctrl-T saves the line instead of running it.
        fs::write(
            user.0.join(".zshrc"),
            "autoload compinit; compinit -u; source <(lakebed completions zsh)
            save() { print -r -- $BUFFER >~/line; exit }; zle -N save; bindkey '^T' save; PS1=ready",
        )
        .unwrap();
        let zsh = format!(
            "zmodload zsh/zpty; zpty z zsh -di; zpty -r z _ '*ready*'; zpty -wn z $'lakebed {line}\\t\\C-t'
            zpty -r z >/dev/null; cat line"
        );
        for (shell, script) in [("bash", bash), ("fish", fish), ("zsh", zsh)] {
            // A slow machine can miss the time limit.
            wait_until(&format!("{shell} to complete `{line}`"), || {
                String::from_utf8_lossy(&user.shell(shell, &script).stdout).contains(expected)
            });
        }
    }
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let line = format!(
        "lakebed psql --connect lakebed://{}/acme ",
        silent.local_addr().unwrap()
    );
    assert_eq!(user.run(&format!("lakebed __complete '{line}'")), "");
}

fn pull_request(user: &User) {
    let script = "PR_PARENT=acme/main PR_ROLE=a@b PR_DATABASE=c/d pull-request-branch";
    let update = |columns, status| {
        format!(
            "{script} update 7 sh -ec 'psql \"$DATABASE_URL\" -c \"create table t ({columns})\"; exit {status}'"
        )
    };
    let failed = user.shell("bash", &update("old int", 9));
    assert_eq!(failed.status.code(), Some(9), "{failed:?}");
    let expiry = || {
        user.json("branch show acme/pr-7")["expires"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let first = expiry();
    assert_eq!(
        user.run(&format!("PR_TTL=60d {}", update("n int", 0))),
        "--- acme/main/c/d\n+++ acme/pr-7/c/d\n@@ -0,0 +1,4 @@\n+CREATE TABLE public.t (\n+    n integer\n+);\n\
         +ALTER TABLE public.t OWNER TO \"a@b\";"
    );
    assert!(expiry()[..10] > first[..10], "an update renews the TTL");
    let create = "sh -c 'psql \"$(lakebed connection-string acme/pr-7)\" -c \"create database new\"; psql \"$DATABASE_URL\" -c \"create schema s\"'";
    let created = user.run(&format!(
        "PR_PARENT=acme/main PR_DATABASE=new pull-request-branch update 7 {create}"
    ));
    assert!(created.contains("+CREATE SCHEMA s;"), "{created}");
    // HTTP/2 has no Host header, and the gRPC port must check its counterpart.
    let whoami = "curl -s --noproxy '*' --http2-prior-knowledge $(lakebed status --json | jq -r .controllers[0].address)/v1/whoami";
    assert!(
        user.run(&format!("{whoami} -H 'Host: rebound.example'"))
            .contains("forbidden")
    );
    for wrong in [
        "PR_PARENT=typo/main pull-request-branch delete 7",
        "pull-request-branch delete ''",
        "PR_PARENT=acme/main PR_TTL=1M pull-request-branch update 7 true",
        "PR_PARENT=acme/main PR_DATABASE=typo pull-request-branch update 7 true",
    ] {
        assert!(!user.shell("bash", wrong).status.success(), "{wrong}");
    }
    let query = include_str!("../../../../crates/lakebed/src/client/diff/unreadable.sql");
    assert!(include_str!("../../../../deploy/pull-request-branch").contains(query));
    user.run(&format!("{script} delete 7 && {script} delete 7"));
    assert_eq!(user.problem("branch show acme/pr-7")["code"], "not_found");
}
