//! The commands of `docs/operate/recovery.md`. A command that no test runs is an unused field, which the linter refuses.

use lakebed_tests::deployment::Deployment;

/// The arguments of one command.
pub struct Arguments(Vec<String>);

impl Arguments {
    pub fn and<'a>(&'a self, more: &[&'a str]) -> Vec<&'a str> {
        self.0
            .iter()
            .map(String::as_str)
            .chain(more.iter().copied())
            .collect()
    }
}

/// In the order of the page.
pub(crate) struct Manual {
    pub plan: Arguments,
    pub recover: Arguments,
    pub copy_local: Arguments,
    pub clear_local: Arguments,
    pub recover_local: Arguments,
    pub accept_loss: Arguments,
    pub leave_out: Arguments,
    pub abandon: Arguments,
    pub delete_abandoned: Arguments,
    pub read_earlier_epoch: Arguments,
    pub end_hold: Arguments,
    pub rebuild_safekeeper: Arguments,
}

impl Manual {
    /// With the cluster's store and addresses in place of the page's, and `more` replacements.
    pub fn of(cluster: &Deployment, more: &[(&str, &str)]) -> Manual {
        let (store, connect) = (cluster.store(), cluster.connect(""));
        let own = [
            ("s3://lakebed/production", store.as_str()),
            ("s3://lakebed/replica", &store),
            ("lakebed://controller-1:7000", &connect),
        ];
        Manual::with(&[more, &own].concat())
    }

    pub fn with(replacements: &[(&str, &str)]) -> Manual {
        let page = include_str!("../../../../docs/operate/recovery.md").replace("\\\n", "");
        let replace = |word: &str| match replacements.iter().find(|(from, _)| word.contains(from)) {
            Some((from, to)) => word.replace(from, to),
            None => word.to_owned(),
        };
        let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        let mut commands = blocks.flat_map(|block| block.trim().lines());
        let mut next = |program: &str| {
            let mut words = commands.next().expect("another command").split_whitespace();
            assert_eq!(words.next(), Some(program));
            Arguments(words.map(replace).collect())
        };
        let manual = Manual {
            plan: next("lakebed"),
            recover: next("lakebed"),
            copy_local: next("cp"),
            clear_local: next("find"),
            recover_local: next("lakebed"),
            accept_loss: next("lakebed"),
            leave_out: next("lakebed"),
            abandon: next("lakebed"),
            delete_abandoned: next("lakebed"),
            read_earlier_epoch: next("lakebed"),
            end_hold: next("lakebed"),
            rebuild_safekeeper: next("lakebed"),
        };
        assert_eq!(commands.next(), None, "no test runs this command");
        manual
    }
}
