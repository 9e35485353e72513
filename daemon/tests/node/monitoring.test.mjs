// Evaluates the alert rules and the dashboard's queries with promtool, on the series that real servers export.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { test } from "node:test";
import { startCluster } from "./console.mjs";
import { until } from "./demo.mjs";

const FOLDER = `${process.env.CORERING_TEST_ROOT}/packaging/monitoring`;
const LAST_BACKUP = "corering_backup_last_success_timestamp_seconds";

// For each alert, the series that goes wrong and its values, in promtool's notation.
const FAULTS = [
    ["IsDown", /^up/, "0+0"],
    ["RefusesWrites", /refuses_writes/, "1+0"],
    ["LostItsSource", /source_link_down/, "1+0"],
    ["DiskIsFullTomorrow", /disk_free/, "1000-1"],
    ["FoundDamage", /damaged_blocks/, "1+0"],
    ["FoundDamage", /damaged_replicas/, "1+0"],
    ["BackupFails", /backup_failing/, "1+0"],
    ["BackupFails", /lost_ranges/, "1+0"],
    ["BackupIsOld", /last_success/, "-100000+0"],
    ["LogArchiveLags", /keep_log_lag/, "61+0"],
    ["LogArchiveHasGap", /keep_log_gap/, "1+0"],
    ["PreparedIsForgotten", /prepared_oldest/, "61+0"],
    ["RunsOutOfFiles", /max_fds/, "10+0"],
    ["HasNoLeader", /has_leader/, "0+0"],
    ["CannotLoseANode", /spare_voters/, "0+0"],
    ["DiskFaulty", /disk_faulty/, "1+0"],
    ["ElectsOften", /cluster_term/, "1+1"],
    ["ClockIsWrong", /clock_ahead/, "-2+0"],
    ["GroupHasNoLeader", /groups_leaderless/, "1+0"],
    ["GroupLacksReplicas", /under_replicated/, "1+0"],
    ["MoveIsStuck", /groups_moving/, "1+0"],
    ["CannotBalance", /short_of_space/, "1+0"],
    ["QueueLags", /queue_lag/, "301+0"],
    ["DeadLetters", /state="dead"/, "1+0"],
    ["SagaParked", /state="parked"/, "1+0"],
    ["SagaLacksWorkers", /saga_lag/, "301+0"],
];

function promtool(words, input) {
    const { status, stdout, stderr, error } = spawnSync("promtool", words, { input });
    assert.equal(status, 0, error ?? `${stdout}${stderr}`);
}

function seriesOf(page, instance) {
    return [...`${page}up 1`.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)].map(([, name, labels = "", value]) => ({
        name,
        series: `${name}{job="corering",instance="${instance}",${labels}}`,
        value,
    }));
}

test("each alert fires for its fault alone, and each query of the dashboard has data", async (t) => {
    const home = mkdtempSync(`${tmpdir()}/corering-monitoring-`);
    t.after(() => rmSync(home, { recursive: true }));
    const nodes = await startCluster(t, "--save-to", `${home}/backup`);
    for (const command of ["MQ.SEND jobs x", "SAGA.START order x STEP a", "SAVE"])
        await nodes[0].call(...command.split(" "));
    const pages = await until("the cluster is healthy", async () => {
        const pages = await Promise.all(nodes.map(async (node) => (await fetch(node.metrics)).text()));
        const isHealthy = /^corering_queue_lag.*^corering_cluster_spare_voters 1/ms.test(pages);
        return isHealthy && !/^corering_(refuses_writes 1|cluster_has_leader 0)/m.test(pages) && pages;
    });
    for (const page of pages) promtool(["check", "metrics"], page);

    const [rules, dashboard] = ["alerts.yml", "grafana-dashboard.json"].map((name) =>
        readFileSync(`${FOLDER}/${name}`, "utf8"),
    );
    const exported = pages.flatMap(seriesOf);
    for (const name of (rules + dashboard).match(/\b(corering|process)_\w+/g)) {
        assert.ok(
            exported.some((series) => series.name === name),
            `no server exports ${name}`,
        );
    }
    assert.deepEqual(new Set(rules.match(/(?<=alert: Corering)\w+/g)), new Set(FAULTS.map(([alert]) => alert)));

    const input = (file, faulty, values) =>
        exported
            .filter(({ name }) => file.includes(name))
            .map(({ series, value }) => ({ series, values: `${faulty?.test(series) ? values : `${value}+0`}x70` }));
    const expect = (expr, results) => ({
        expr,
        eval_time: "70m",
        exp_samples: results.map((labels) => ({ labels, value: 1 })),
    });
    const scenario = (input_series, ...promql_expr_test) => ({ interval: "1m", input_series, promql_expr_test });
    const firing = 'group by (alertname) (ALERTS{alertstate="firing"})';
    const variables = { $job: "corering", $instance: ".*", $__rate_interval: "5m" };
    const queries = JSON.parse(dashboard)
        .panels.flatMap((panel) => panel.targets ?? [])
        .map(({ expr }) => expr.replace(/\$\w+/g, (name) => variables[name]));
    const tests = [
        scenario(input(rules), expect(firing, [])),
        ...FAULTS.map(([alert, ...fault]) =>
            scenario(input(rules, ...fault), expect(firing, [`{alertname="Corering${alert}"}`])),
        ),
        // The backups of other servers do not cover a standalone one.
        scenario(
            [...input(rules), { series: `${LAST_BACKUP}{job="corering",instance="alone"}`, values: "-100000+0x70" }],
            expect(firing, ['{alertname="CoreringBackupIsOld"}']),
        ),
        // A node's failure is over once another node has made a backup. That of a standalone server is not.
        scenario(input(rules, /backup_failing.*instance="[12]"/, "1+0"), expect(firing, [])),
        scenario(
            [...input(rules), { series: 'corering_backup_failing{job="corering",instance="alone"}', values: "1+0x70" }],
            expect(firing, ['{alertname="CoreringBackupFails"}']),
        ),
        // A new server has 26 hours for its first backup.
        scenario(
            [{ series: `${LAST_BACKUP}{job="corering",instance="new"}`, values: "0+0x1700" }],
            { ...expect(firing, []), eval_time: "26h" },
            { ...expect(firing, ['{alertname="CoreringBackupIsOld"}']), eval_time: "28h" },
        ),
        scenario(input(dashboard), ...queries.map((query) => expect(`group(${query})`, ["{}"]))),
    ];
    writeFileSync(
        `${home}/tests.yml`,
        JSON.stringify({ rule_files: [`${FOLDER}/alerts.yml`], evaluation_interval: "5m", tests }),
    );
    promtool(["test", "rules", `${home}/tests.yml`]);
});
