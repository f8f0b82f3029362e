# Updates the table of conformance results. `deploy/conformance` passes the old table, what `ginkgo -v` printed, and the output of
# `e2e.test --list-conformance-tests`. Ginkgo's JSON reports are not used, since there is none if one of its processes crashes.
#
# A row is `RESULT DATE VERSION TEST => REASON`. Date and version are those of the first run with this result, so that a row changes
# only if the result or the reason does. RESULT is pass, fail, skip, or BROKEN: a failure of a test that passed before.
# The indented lines of the header list the failures of the last complete run, since later runs of single tests change their rows.

def absent: "the server could not find the requested resource";
def lines: split("\n") | map(select(test("\\S")));

# The line of a failure that says what the server lacks, which for exec is only in the test's log, or else the first line.
# Names and numbers that differ between runs are replaced, so that equal failures have equal rows.
def reason($outcome):
    ($outcome | split("<< Timeline") | last | lines | map(select(test("^  \\S|^  +.*" + absent)))) as $message
    | (if contains("unable to upgrade") then lines | map(capture("(?<it>unable to upgrade .*)").it) else [] end) as $upgrades
    | ($message + $upgrades | map(select(contains(absent)))) + $message
    | (.[0] // "") | sub("^\\s*(\\[[A-Z]+\\] )?"; "")
    | gsub("[0-9a-f]{8}-[0-9a-f-]{27}"; "*") | gsub("-([a-z0-9]*[0-9][a-z0-9]*|[b-df-hj-np-tv-z]{5}\\b)"; "-*") | gsub("\\b[0-9.]+m?s\\b"; "*")
    | gsub(" => "; " ") | gsub("\\s+"; " ") | .[:200];

# The results in the log: a block per test, with a line such as `• [FAILED] [1.017 seconds]`. The test's name follows it. If the
# tests run one by one, the block begins with the name and the steps, and the name is repeated only after a failure.
def results:
    { "": "pass", "[FAILED] ": "fail", "[PANICKED] ": "fail", "[TIMEDOUT] ": "fail", "[SKIPPED] ": "skip" } as $results
    | split("\n------------------------------\n") | map(
        . as $block
        | lines as $lines
        | ([$lines[] | test("^[•S] (\\[[A-Z]+\\] )?\\[[0-9.]+ seconds\\]")] | index(true)) as $at | select($at)
        | ($lines[$at] | capture("^[•S] (?<state>\\[[A-Z]+\\] )?"))
        | .test = ([$lines[$at + 1], $lines[0]] | map(strings | capture("^(?<test>\\S.*) \\[[^\\]]*\\]$").test) | first) | select(.test)
        | .result = $results[.state // ""] | select(.result)
        | { key: (.test | sub(" \\[It\\]"; "")), value: {
            result, reason: (if .result == "pass" then "" else $block | reason($lines[$at:] | join("\n")) end)
        } })
    | from_entries;

def row: "\(.result) \(.date) \(.version) \(.test)" + if .reason == "" then "" else " => \(.reason)" end;
def count($result): map(select(.result == $result)) | length;
def counts: "\(count("pass")) of \(length) passed, \(count("fail") + count("BROKEN")) failed, \(count("skip")) skipped";

($table | split("\n")) as $old
| ($old | map(capture("^(?<result>pass|fail|skip|BROKEN) (?<date>\\S+) (?<version>\\S+) (?<test>.*?)( => (?<reason>.*))?$")
    | .reason //= "" | { key: .test, value: . }) | from_entries) as $before
| ($log | results) as $results
| [$tests | scan("codename: '((?:[^']|'')*)'")[0] | gsub("\\s+"; " ") | gsub("''"; "'")] | sort | map(
    . as $test
    | $before[$test] as $old
    | ($results[$test] // if $complete then { result: "fail", reason: "the test did not end" } else null end)
    | if . == null then $old // empty
      else .test = $test | .ran = true
        | if .result == "fail" and ($old.result == "pass" or $old.result == "BROKEN") then .result = "BROKEN" else . end
        | .changed = (.result != $old.result)
        | if .changed then .date = $date | .version = $version else .date = $old.date | .version = $old.version end
      end) as $after
| ($after | map(select(.ran))) as $ran
| {
    table: ([
        "# Results of Kubernetes' conformance tests, written by deploy/conformance. Columns: result, date and version of",
        "# Raftsman since when the test has this result, test, reason. BROKEN is a failure of a test that passed before.",
        (if $complete then "# Last complete run: \($date), Raftsman \($version), tests of Kubernetes \($suite): \($ran | counts)",
            ($ran[] | select(.result == "fail" or .result == "BROKEN") | "#   failed: \(.test) => \(.reason)")
         else $old[] | select(startswith("# Last complete run: ") or startswith("#   ")) end),
        ($after[] | row)
    ] | join("\n")),
    summary: ([($ran[] | select(.changed or .result == "BROKEN") | row), ($ran | counts)] | join("\n")),
    broken: ($ran | count("BROKEN"))
}
