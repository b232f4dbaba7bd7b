//! Checks the error messages for invalid notification channels, drills and plans.

use super::parse_outcome;

#[test]
fn invalid_channels_drills_and_plans_are_rejected_with_a_hint() {
    let channel = |rest: &str| format!("[[notify]]\nname = \"x\"\n{rest}");
    let step = |step: &str| format!("[[plan]]\nname = \"x\"\nsteps = [ {step} ]");
    for (table, expected) in [
        (channel(""), "channel `x` needs exactly one of"),
        (channel("mail = [\"root\"]\ncommand = [\"/x\"]"), "channel `x` needs exactly one of"),
        (channel("mail = [\"-oQ/tmp\"]"), "is not a valid mail address"),
        (channel("mail = [\"a@b\\nBcc: c@d\"]"), "is not a valid mail address"),
        (channel("mail = [\"root\"]\nevents = [\"dwon\"]"), "`dwon`"),
        (channel("webhook = { url = \"file:///s3cret\" }"), "is not a valid URL"),
        (channel("webhook = { url = \"https://u:s3cret@chat/\" }"), "`url` contains a login"),
        ("[drills]\nhours = \"2-4\"".to_owned(), "`2-4` is not a valid range of hours"),
        ("[drills]\nevery = \"30d\"".to_owned(), "a drill schedule needs `hours`"),
        ("[drills]\nkinds = [\"host\"]".to_owned(), "need a schedule"),
        (step(""), "plan `x` has 0 steps"),
        (step("{ stop = \"bd\" }"), "`bd`"),
        (step("{ stop = \"db\", start = \"db\" }"), "a step needs exactly one of"),
        (step("{ move = \"db\" }"), "`move` needs `to`"),
        (step("{ stop = \"db\", done = [\"/x\"] }"), "only `run` can have `done`"),
        (step("{ run = [\"/x\"], on = \"a\", beside = \"db\" }"), "both `on` and `beside`"),
        (step("{ notify = \"done\" }"), "would reach no channel"),
    ] {
        let error = parse_outcome("[fencing]", &format!("{table}\n[fencing]"));
        assert!(
            error.contains(expected) && error.contains("fix: ") && !error.contains("s3cret"),
            "{table}\n{error}"
        );
    }
    let unusual_spellings = "[drills]\nhours = \"2:00 \u{2013} 4:00\"\ndays = [\"Tue\"]\nevery = \"30d\"\nannounce = \"Never\"\n[fencing]";
    assert_eq!(parse_outcome("[fencing]", unusual_spellings), "accepted");
}
