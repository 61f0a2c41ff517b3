//! The policy file and the masks, without Postgres.

use std::collections::HashSet;

use lakebed_lake_spec::TableName;
use lakebed_policy::{
    Column, MAX_POLICY_BYTES, MalformedValue, Mask, MaskKey, ParseError, Policy, Rule, Table, schema_only,
    starter,
};

const GOLDEN: &str = include_str!("golden/policy-v1.toml");

fn table(database: &str, name: &str, columns: &[(&str, &str)]) -> Table {
    let columns = columns.iter().map(|(name, type_name)| Column {
        name: name.to_string(),
        type_name: type_name.to_string(),
    });
    Table {
        database: database.to_owned(),
        name: TableName {
            schema: "public".to_owned(),
            name: name.to_owned(),
        },
        columns: columns.collect(),
        generated: Vec::new(),
    }
}

fn users(database: &str) -> Table {
    let columns = [
        ("id", "bigint"),
        ("name", "text"),
        ("email", "text"),
        ("born", "date"),
        ("seen", "date"),
        ("phone", "text"),
        ("note", "text"),
        ("country", "text"),
    ];
    table(database, "users", &columns)
}

fn masked(rule: &Rule, type_name: &str, key: u8, value: &str) -> String {
    let mask = Mask::new(rule, type_name).unwrap();
    mask.apply(&MaskKey::new(&[key; 32]), value)
        .unwrap()
        .unwrap()
        .into_owned()
}

#[test]
fn masks_never_change() {
    let rules = [Rule::Permute, Rule::Hash, Rule::Email, Rule::Year, Rule::Month];
    for line in include_str!("golden/masks-v1.tsv").lines().skip(1) {
        let fields: Vec<&str> = line.split('\t').map(|field| field.trim_matches('"')).collect();
        let rule = rules.iter().find(|rule| rule.name() == fields[0]).unwrap();
        assert_eq!(masked(rule, fields[1], 7, fields[2]), fields[3], "{line}");
    }
    assert_ne!(
        masked(&Rule::Hash, "text", 7, "Ada"),
        masked(&Rule::Hash, "text", 8, "Ada")
    );
    assert_ne!(
        masked(&Rule::Permute, "bigint", 7, "99999"),
        masked(&Rule::Permute, "bigint", 8, "99999")
    );
    for (rule, type_name) in [
        (Rule::Year, "date"),
        (Rule::Permute, "integer"),
        (Rule::Permute, "uuid"),
    ] {
        let mask = Mask::new(&rule, type_name).unwrap();
        assert_eq!(
            mask.apply(&MaskKey::new(&[7; 32]), "10-12-1815"),
            Err(MalformedValue)
        );
    }
}

#[test]
fn permuted_integers_are_distinct_and_fit_their_type() {
    let (mask, key) = (
        Mask::new(&Rule::Permute, "bigint").unwrap(),
        MaskKey::new(&[7; 32]),
    );
    let permute = |value: i64| {
        mask.apply(&key, &value.to_string())
            .unwrap()
            .unwrap()
            .parse::<i64>()
            .unwrap()
    };
    let lowest: HashSet<i64> = (1..1 << 14).map(permute).collect();
    assert_eq!(lowest, (1..1 << 14).collect());

    let edges = [14, 15, 30, 31, 48, 62]
        .into_iter()
        .flat_map(|power| (-20..20).map(move |step| (1_i64 << power) + step));
    let values: Vec<i64> = edges
        .flat_map(|value| [value, -value])
        .chain([i64::MIN, i64::MIN + 1, i64::MAX])
        .collect();
    let class = |value: i64| {
        (
            value.signum(),
            i16::try_from(value).is_ok(),
            i32::try_from(value).is_ok(),
        )
    };
    let mut seen = HashSet::new();
    for value in values {
        assert_eq!(class(permute(value)), class(value), "{value}");
        assert!(seen.insert(permute(value)), "{value}");
    }
}

#[test]
fn the_first_format_reads_the_same_from_any_editor() {
    for text in [
        GOLDEN.to_owned(),
        format!("\u{feff}{}", GOLDEN.replace('\n', "\r\n")),
    ] {
        let tables = [
            users("shop"),
            users("test"),
            table("shop", "log", &[("line", "text")]),
        ];
        let rules = Policy::parse(&text).unwrap().tables(&tables).unwrap();
        assert_eq!(rules[0].filter.as_deref(), Some("(country <> 'DE')"));
        assert_eq!(rules[0].fingerprint(), "cf7d11461ffb89e73c1d42309be20b5f");
        assert!(rules[1].filter.is_none() && rules[1].columns.iter().all(|rule| rule.mask.is_keep()));
        assert_eq!(
            (rules[2].has_rows, rules[2].filter.as_deref()),
            (false, Some("(false)"))
        );
    }
}

#[test]
fn mistakes_name_their_line() {
    let cases = [
        ("[table.public.t]", 1, "unknown key \"table\""),
        ("version = 3", 1, "only version = 1 or 2"),
        ("schema_only = true", 1, "needs version = 2"),
        ("version = 2\nschema_only = false", 2, "can only be true"),
        ("[tables.t]\ncolumns = 'keep'", 2, "[tables.SCHEMA.TABLE]"),
        ("[tables.'public.t']", 1, "[tables.SCHEMA.TABLE]"),
        (
            "[tables.t.columns]\nid = 'keep'",
            2,
            "[tables.SCHEMA.TABLE.columns]",
        ),
        ("[databases.d.public.t]", 1, "unknown key \"public\""),
        (
            "[tables.s.t]\ncolumns = 'keep'\nwere = 'a'",
            3,
            "unknown key \"were\"",
        ),
        ("\n[tables.s.t]\nwhere = 'a'", 2, "needs columns"),
        ("[tables.s.t]\nrows = 'none'\ncolumns = 'keep'", 1, "excludes"),
        ("[tables.s.t]\nrows = 10", 2, "rows can only be"),
        ("[tables.s.t]\ncolumns = 'hash'", 2, "columns must be"),
        (
            "[tables.s.t.columns]\r\na = 'keep'\r\nb = 'Hash'",
            3,
            "unknown rule \"Hash\"",
        ),
        (
            "[tables.s.t.columns]\na = { constant = 1, other = 2 }",
            2,
            "unknown rule",
        ),
        (
            "[tables.s.t.columns]\na = { constant = [1] }",
            2,
            "a constant must be",
        ),
        ("[tables.s.t.columns]\na = 'hash'\na = 'keep'", 3, "duplicate"),
        (
            "[tables.s.t]\nrows = 'none'\n[tables.s.t]\nrows = 'none'",
            3,
            "duplicate",
        ),
    ];
    for (text, line, part) in cases {
        let error = Policy::parse(text).unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("line {line} ")) && error.contains(part),
            "{text}: {error}"
        );
    }
    let large = "#".repeat(MAX_POLICY_BYTES + 1);
    assert_eq!(Policy::parse(&large), Err(ParseError::TooLarge(large.len())));
    assert!(Policy::parse(&large[1..]).is_ok());
}

#[test]
fn a_filter_is_one_expression() {
    let parse = |filter: &str| Policy::parse(&format!("[tables.s.t]\ncolumns = 'keep'\nwhere = {filter:?}"));
    for filter in [
        "a = ');--' or \"b)\"\";\" = 'it''s $1 \\'",
        "id in (select id from s.u where (a - -1) / 2 > 0)",
    ] {
        assert!(parse(filter).is_ok(), "{filter}");
    }
    for filter in [
        " ",
        "true; select 1",
        "true) union (select 1",
        "(true",
        "a = 'b",
        "true -- (",
        "true /* ( */",
        "a = $$'$$",
        "a = E'\\''",
    ] {
        let error = parse(filter).unwrap_err().to_string();
        assert!(
            error.starts_with("line 3 of the policy: the row filter"),
            "{filter}: {error}"
        );
    }
}

#[test]
fn constants_take_the_text_form_of_their_type() {
    let cases = [
        ("boolean", "true", Some("t")),
        ("boolean", "maybe", None),
        ("smallint", "+07", Some("7")),
        ("smallint", "32768", None),
        ("numeric(4,2)", "-.5", Some("-0.50")),
        ("numeric(4,2)", "0", Some("0.00")),
        ("numeric(4,2)", "100", None),
        ("numeric(4,2)", "0.001", None),
        ("character(3)", "é", Some("é  ")),
        ("character varying(3)", "four", None),
        ("bytea", "", Some("\\x")),
        ("date", "2023-02-29", None),
        (
            "timestamp with time zone",
            "2024-02-29",
            Some("2024-02-29 00:00:00+00"),
        ),
        ("timestamp without time zone", "now", None),
        ("text[]", "a", None),
    ];
    for (type_name, text, expected) in cases {
        let mask = Mask::new(&Rule::Constant(text.to_owned()), type_name).ok();
        let expected = expected.map(|text| Rule::Constant(text.to_owned()));
        assert_eq!(
            mask.as_ref().map(Mask::rule),
            expected.as_ref(),
            "{type_name} {text}"
        );
    }
}

#[test]
fn one_error_lists_all_that_does_not_fit() {
    let mut users = users("shop");
    users.columns[0].type_name = "numeric".to_owned();
    users.columns[2].type_name = "character varying(27)".to_owned();
    users.columns[7].name = "tax id".to_owned();
    let tables = [users, table("shop", "cards", &[("number", "text")])];
    let error = Policy::parse(GOLDEN)
        .unwrap()
        .tables(&tables)
        .unwrap_err()
        .to_string();
    for part in [
        "line 9: column \"id\" of public.users is numeric: \"permute\" does not fit this type; use keep, null or a constant",
        "line 11: column \"email\" of public.users is character varying(27): \"email\" needs 28 characters",
        "line 16: table public.users has no column \"country\"",
        "line 18: there is no table public.log",
        "line 21: there is no table public.users in database \"test\"",
        "# Add to [tables.public.users.columns]\n\"tax id\" = \"?\"",
        "\n[tables.public.cards.columns]\nnumber = \"?\"  # text: keep, null, hash, email or a constant",
    ] {
        assert!(error.contains(part), "{part}\n{error}");
    }
}

#[test]
fn a_starter_works_once_every_rule_is_chosen() {
    let tables = [
        table("a.b", "\"t\"\n\\", &[("größe ]\t", "public.\"x\ny\"")]),
        users("shop"),
        table("shop", "bare", &[]),
    ];
    let text = starter(&tables);
    assert!(
        Policy::parse(&text)
            .unwrap_err()
            .to_string()
            .contains("has no rule yet")
    );
    let policy = Policy::parse(&text.replace("\"?\"", "\"null\"")).unwrap();
    assert_eq!(
        policy.tables(&tables).unwrap()[0].columns[0].mask.rule(),
        &Rule::Null
    );
}

#[test]
fn a_long_list_of_unclassified_tables_says_how_many_it_omits() {
    let column = "c".repeat(60);
    let tables: Vec<Table> = (0..4000)
        .map(|number| table("shop", &format!("t{number}"), &[(&column, "text")]))
        .collect();
    let refusal = Policy::parse("")
        .unwrap()
        .tables(&tables)
        .unwrap_err()
        .to_string();
    let omitted = 4000 - refusal.matches(&column).count();
    assert!(refusal.len() < 200 << 10, "{}", refusal.len());
    assert!(refusal.ends_with(&format!(
        "# {omitted} more tables will be listed once these have rules."
    )));
}

#[test]
fn the_examples_parse() {
    let page = include_str!("../../../../../docs/use/masking.md");
    let first = page
        .split("```toml\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    for text in [first, include_str!("../../../../../deploy/policy.toml")] {
        let customers = table("shop", "customers", &[]).name;
        assert_eq!(
            Policy::parse(text).unwrap().rule("shop", &customers, "email"),
            Some(&Rule::Email)
        );
    }
}

#[test]
fn the_databases_that_a_policy_names_are_listed() {
    let text = "tables.public.t.rows = 'none'\ndatabases.a.tables.public.users.rows = 'none'\n[databases.b]";
    assert_eq!(
        Policy::parse(text).unwrap().database_overrides(),
        [
            ("a".to_owned(), vec![users("a").name]),
            ("b".to_owned(), Vec::new())
        ]
    );
}

#[test]
fn a_schema_only_policy_empties_the_tables_that_it_does_not_name() {
    let golden = include_str!("golden/policy-v2.toml");
    let kept = "[tables.public.migrations]\ncolumns = \"keep\"\n";
    for start in ["", "version = 2\n", "\u{feff}'version' = 1 # old\r\n"] {
        assert_eq!(schema_only(&format!("{start}{kept}")).unwrap(), golden);
    }
    assert_eq!(schema_only(golden).unwrap(), golden);
    let largest = " ".repeat(MAX_POLICY_BYTES);
    assert!(matches!(schema_only(&largest), Err(ParseError::TooLarge(_))));

    let tables = [table("d", "migrations", &[("id", "integer")]), users("d")];
    let has_rows = |text: &str| {
        let rules = Policy::parse(text).unwrap().tables(&tables).ok()?;
        Some([rules[0].has_rows, rules[1].has_rows])
    };
    assert_eq!(has_rows(golden), Some([true, false]));
    assert_eq!(has_rows(&schema_only("").unwrap()), Some([false, false]));
    for refused in [
        golden.replace("schema_only = true", ""),
        golden.replace("migrations", "misspelt"),
        golden.replace("\"keep\"", "{}"),
    ] {
        assert_eq!(has_rows(&refused), None, "{refused}");
    }
}
