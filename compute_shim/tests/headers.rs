//! Compares the tables of the shim's `postgres` module with the headers of each supported release.

#[path = "../src"]
#[allow(dead_code)]
mod shim {
    pub(crate) mod postgres;
}

use lakebed_pgtest::{Installation, RELEASES};
use shim::postgres;
use shim::postgres::claims::Claims;
use shim::postgres::table::{Status, Symbol};

#[test]
fn the_tables_match_the_headers_of_each_release() {
    let mut majors = Vec::from(RELEASES.map(|(major, _)| u32::from(major)));
    majors.dedup();
    assert_eq!(majors, postgres::MAJORS);
    let mut installations = [
        Installation::every_major(),
        Installation::tested(),
        Installation::all(),
    ]
    .concat();
    installations.sort();
    installations.dedup();
    for installation in installations {
        if let Err(errors) = Claims::of(installation.major.into()).check(&installation.headers()) {
            panic!("the shim is wrong about Postgres {installation}:\n{errors}");
        }
    }
}

#[test]
fn each_kind_of_mistake_is_found() {
    let mut claims = Claims::of(15);
    claims.symbol(&Symbol::<extern "C" fn(u32)>::new(
        "XLogFlush",
        Status::Required,
        |_| true,
    ));
    claims.symbol(&Symbol::<*const u8>::new("InRecovery", Status::Optional, |_| {
        true
    }));
    claims.field::<i32>("Const", "constlen", 20);
    claims.field::<i64>("Const", "location", 36);
    let errors = claims.check(&Installation::newest().headers()).unwrap_err();
    for name in [
        "XLogFlush",
        "InRecovery",
        "constlen",
        "location",
        "GUC_CUSTOM_PLACEHOLDER",
        "get_guc_variables",
    ] {
        assert!(errors.contains(name), "{name}: {errors}");
    }
}
