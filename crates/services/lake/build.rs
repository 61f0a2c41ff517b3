//! Records the commit and the profile for `--version`, as `lakebed` does.

#[path = "../../lakebed/build_profile.rs"]
mod build_profile;
#[path = "../../lakebed/build_version.rs"]
mod build_version;

fn main() {
    build_version::record("../../..");
    build_profile::record();
}
