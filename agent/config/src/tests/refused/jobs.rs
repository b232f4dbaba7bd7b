//! Notifications, drills and plans.

use super::refused;

#[test]
fn a_mistake_in_a_channel_a_drill_or_a_plan_is_named_with_its_way_out() {
    let channel = |rest: &str| format!("[[notify]]\nname = \"x\"\n{rest}");
    let step = |step: &str| format!("[[plan]]\nname = \"x\"\nsteps = [ {step} ]");
    for (table, said) in [
        (channel(""), "channel `x` needs exactly one of"),
        (channel("mail = [\"root\"]\ncommand = [\"/x\"]"), "channel `x` needs exactly one of"),
        (channel("mail = [\"-oQ/tmp\"]"), "is not a valid mail address"),
        (channel("mail = [\"a@b\\nBcc: c@d\"]"), "is not a valid mail address"),
        (channel("mail = [\"root\"]\nevents = [\"dwon\"]"), "`dwon`"),
        (channel("webhook = { url = \"file:///s3cret\" }"), "is not a valid URL"),
        (channel("webhook = { url = \"https://u:s3cret@chat/\" }"), "`url` contains a login"),
        ("[drills]\nhours = \"2-4\"".to_owned(), "`2-4` is not a valid range of hours"),
        ("[drills]\nevery = \"30d\"".to_owned(), "a schedule of drills needs `hours`"),
        ("[drills]\nkinds = [\"host\"]".to_owned(), "need a schedule"),
        (step(""), "plan `x` has 0 steps"),
        (step("{ stop = \"bd\" }"), "`bd`"),
        (step("{ stop = \"db\", start = \"db\" }"), "a step needs exactly one of"),
        (step("{ move = \"db\" }"), "`move` needs `to`"),
        (step("{ stop = \"db\", done = [\"/x\"] }"), "only `run` can have `done`"),
        (step("{ run = [\"/x\"], on = \"a\", beside = \"db\" }"), "both `on` and `beside`"),
        (step("{ notify = \"done\" }"), "would reach no channel"),
    ] {
        let told = refused("[fencing]", &format!("{table}\n[fencing]"));
        assert!(told.contains(said) && told.contains("fix: ") && !told.contains("s3cret"), "{table}\n{told}");
    }
    let in_other_case = "[drills]\nhours = \"2:00 \u{2013} 4:00\"\ndays = [\"Tue\"]\nevery = \"30d\"\nannounce = \"Never\"\n[fencing]";
    assert_eq!(refused("[fencing]", in_other_case), "accepted");
}
