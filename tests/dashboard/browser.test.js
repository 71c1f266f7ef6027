// Drives the dashboard's page in headless Chromium. Every step waits for a condition.

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { Cluster, large, shop } from "./cluster.js";
import { startBrowser, startDashboard } from "./harness.js";
import { Lab } from "./lab.js";

/** On a busy machine, meshctl may cache a view for 30 seconds. */
const STEP_TIMEOUT_MS = 90_000;
const MARKUP = "<img src=x onerror=alert(1)>";

let page;

const see = (selector, hasText) => page.locator(selector, { hasText }).first().waitFor();
const click = (selector, hasText) => page.locator(selector, { hasText }).click();
const press = (key) => page.keyboard.press(key);
const boxes = (selector) =>
  page.locator(selector).evaluateAll((all) => all.map((element) => element.getBoundingClientRect().toJSON()));

function assertApart(all) {
  const touch = (a, b) => a.left < b.right && b.left < a.right
    && a.top < b.bottom && b.top < a.bottom;
  for (const a of all) assert.deepEqual(all.filter((b) => touch(a, b)), [a]);
}

test("dashboard", { timeout: 600_000 }, async (t) => {
  const browser = await startBrowser();
  t.after(() => browser.close());
  page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
  page.setDefaultTimeout(STEP_TIMEOUT_MS);
  const problems = [];
  page.on("pageerror", (error) => problems.push(error.stack));
  page.on("request", (request) => new URL(request.url()).hostname === "127.0.0.1" || problems.push(request.url()));
  await page.addInitScript(() => addEventListener("securitypolicyviolation", (event) => {
    throw new Error(`the page violates ${event.violatedDirective}`);
  }));

  const scenario = (name, cluster, steps) => t.test(name, async () => {
    const dashboard = await (cluster instanceof Lab ? cluster.start() : startDashboard(cluster));
    try {
      await page.goto(dashboard.url);
      await steps(cluster, dashboard);
    } finally {
      dashboard.stop();
      assert.deepEqual(problems.splice(0), []);
    }
  });

  await scenario("the map shows flows, and stays in place when they change", shop(), async (cluster) => {
    await see(".label.refused", "14 refused");
    await see(".peer", "198.51.100.7");
    assert.deepEqual(await page.locator(".frame").allTextContents(), ["ops", "shop"]);
    const width = (hasText) => page.locator(".edge", { hasText }).locator(".line").getAttribute("stroke-width");
    assert.ok(Number(await width("8080/tcp")) > Number(await width("443/tcp")));
    const before = await boxes(".card");
    cluster.addFlow("shop_db", "shop_worker", 9000, 77);
    const paused = { UpdateStatus: { State: "paused" }, ServiceStatus: { RunningTasks: 0, DesiredTasks: 1 } };
    Object.assign(cluster.service("ops_backup"), paused);
    await see(".label", "77/s");
    await see(".card.bad", "update paused");
    assert.deepEqual(await boxes(".card"), before);

    const { x, y } = before[0];
    await page.mouse.move(x + 10, y + 10);
    await page.mouse.down();
    await page.mouse.move(x + 60, y + 10, { steps: 3 });
    await page.mouse.up();
    assert.ok(Math.abs((await boxes(".card"))[0].x - x - 50) < 2, "a drag moves the map");
    assert.equal(await page.evaluate(() => location.hash), "#map", "a drag is no click");
    const background = () => page.evaluate(() => getComputedStyle(document.body).backgroundColor);
    const light = await background();
    await click("#theme");
    assert.notEqual(await background(), light);
  });

  await scenario("a click opens a service, whose update can be watched", shop(), async (cluster) => {
    await click(".card", "shop_api");
    await see("#panel td", "api:1.4");
    cluster.roll("shop_api", 2);
    await see(".rollout", "2 of 5 tasks");
    await click("#panel a", "Flows");
    await see("#panel td", "6379/tcp");
    await click("#panel a", "Backends");
    await see("#panel td", /ejected.*by w1/);
    await see("#panel td", "10.0.1.7");
    assert.doesNotMatch(page.url(), /token/);
    await page.reload();
    await see("#panel td", "10.0.1.7");
  });

  await scenario("denials are red, audited flows are dashed, and both lead to their rules", shop(), async () => {
    await see(".label.denied", "3 denied");
    await see(".label.audited", "40 audited");
    const style = (outcome, name) =>
      page.locator(`.edge.${outcome} .line`).evaluate((line, key) => getComputedStyle(line)[key], name);
    for (const outcome of ["denied", "audited", "refused"]) {
      await see(`.legend .${outcome}`);
      assert.equal(await style(outcome, "stroke") === "rgb(201, 47, 63)", outcome === "denied");
      assert.equal(await style(outcome, "strokeDasharray") !== "none", outcome === "audited");
    }
    await click("#summary a", "and 1 more");
    await click("#page a", "shop_cache's mesh.allow-from (audit)");
    await see("#panel .facts .badge", "audit");
    await see("#panel tr", /wroker:6379.*selects nothing/);
    await see("#panel .hint", "Open: the service has no mesh.allow-to");
    await click(".card", "shop_web");
    await click("#panel a", "Rules");
    await see("#panel .facts", "has no rules");
    await see("#panel tr", /shop_db's mesh.allow-from.*3 denied/);
  });

  const aged = shop();
  aged.addFlow("job", "shop_db", 5432, 1).Source.Removed = true;
  aged.addFlow("shop_web", "shop_cache", 6379, 33, 5).lately = { Refused: 0 };
  aged.addFlow("shop_web", "shop_worker", 1, 0.01, 6).lately = { Refused: 0 };
  await scenario("the map leaves out what is over, and can show one stack", aged, async () => {
    await see(".label:not(.refused)", "33/s");
    await see(".label.refused", "6 refused");
    assert.equal(await page.locator(".peer", { hasText: "removed" }).count(), 0);
    await click(".legend label", "1 flow of removed peers");
    await see(".peer", "job (removed)");
    await page.locator("#stack").selectOption("ops");
    await page.reload();
    await see(".peer", "shop_db");
    assert.equal(await page.locator(".vertex").count(), 2);
    await press("5");
    await see("h2", "No denials");
  });

  const crossed = new Cluster();
  for (const name of "abcxyz") crossed.addService("", name);
  for (const from of "abc") for (const to of "xyz") crossed.addFlow(from, to, 80, 5);
  await scenario("the labels of crossing arrows do not overlap", crossed, async () => {
    await see(".label");
    assert.equal(await page.locator(".label").count(), 9);
    assertApart(await boxes(".label rect, .vertex rect"));
  });

  await scenario("connections are followed only while they are shown", shop(), async (cluster) => {
    const followed = new Promise((resolve) => (cluster.onFollow = resolve));
    await click(".card", "shop_db");
    await click("#panel a", "Connections");
    const line = (Outcome) => `${JSON.stringify({
      Type: "connection", Time: new Date(), Node: "w1", Source: { Name: MARKUP }, Destination: {},
      Protocol: "tcp", Port: 80, Client: "10.0.1.3:4000", Server: "10.0.1.7:80", Outcome,
    })}\n`;
    const stream = await followed;
    stream.write(line("refused") + line("opened").repeat(200));
    await see("#panel tr:nth-child(51):last-child", MARKUP);
    await see("#panel td", "refused");
    await page.fill("#filter", "-opened");
    await see("#panel tbody tr:only-child", "refused");
    await press("Escape");
    await Promise.all([once(stream, "close"), press("Escape")]);
  });

  const visited = shop();
  visited.addFlow("198.51.100.8", "shop_api", 8080, 4);
  visited.addFlow("ops_backup", "shop_api", 8080, 1);
  await scenario("arrows from outside a stack are apart, and a filter picks flows", visited, async () => {
    await see(".edge.foreign", "ops_backup → shop_api");
    const heads = await boxes('.edge:has-text("→ shop_api") path:last-child');
    assert.equal(heads.length, 3);
    assertApart(heads);

    await page.locator("#filter").pressSequentially("5432 -denied");
    await page.reload();
    await see("#summary", "2 of 11 flows");
    assert.equal(await page.locator(".edge").count(), 2);
  });

  const crowded = large();
  crowded.allowFrom("accounts_gateway", "enforce", {});
  for (let at = 0; at < 50; at++) crowded.addViolation(`203.0.113.${at}`, "accounts_gateway", 443, 900);
  crowded.allowFrom("orders_db", "enforce", { "api:80": 1 });
  crowded.addViolation("chat_worker", "orders_db", 5432, 1);
  await scenario("one click finds the denied call among a hundred services and many scanners", crowded, async () => {
    await click("#summary a", "Denied: chat_worker → orders_db, 5432/tcp");
    await see(".card.selected", "orders_db");
    await see(".edge.denied.lit", "1 denied");
    await see("#panel .facts .badge", "enforce");
    await see("#panel td", "api:80");
    await press("5");
    await see("#page td", "203.0.113.49");
    await page.locator("#search").fill("chat");
    assert.equal(await page.locator("#page tbody tr").count(), 1);
  });

  await scenario("the keyboard reaches services and nodes", shop(), async () => {
    await see(".card");
    for (const key of ["/", "w", "e", "b", "Enter"]) await press(key);
    await see("#panel:focus h2", "shop_web");
    await press("Escape");
    await see(".card:focus", "shop_web");
    await press("ArrowRight");
    await press("Enter");
    await see("#panel h2", "shop_api");
    await press("3");
    await see(".path.warn", "8% loss");
    await see(".path", "via m2");
  });

  const hostile = new Cluster();
  const { ID, Spec } = hostile.addService(MARKUP, MARKUP);
  Spec.Labels[MARKUP] = MARKUP;
  hostile.addFlow(MARKUP, Spec.Name, 80, 1);
  hostile.allowFrom(Spec.Name, "enforce", { [MARKUP]: 1 });
  hostile.addViolation(MARKUP, Spec.Name, 81, 1);
  hostile.counters = { MissedNames: [{ Name: MARKUP }] };
  hostile.log.push(MARKUP);
  hostile.warnings.push({ Text: `run \`${MARKUP}\``, ServiceID: ID });
  await scenario("markup in names, labels, logs and warnings stays text", hostile, async () => {
    await click(".card", MARKUP);
    const sections = {
      Log: ".log", Flows: "td", Rules: "td a", Details: "dt", Counters: "bdi", Tasks: "code",
    };
    for (const [section, selector] of Object.entries(sections)) {
      await click("#panel a", section);
      await see(`#panel ${selector}`, MARKUP);
      assert.equal(await page.locator("main img").count(), 0);
    }
  });

  await scenario("a hundred services fit the screen without overlapping", large(), async () => {
    await see(".peer", "23 more");
    await see(".peer text", "198.51.100.0");
    assert.match(await page.locator(".peer", { hasText: "23 more" }).textContent(), /^198\.51\.100\.5$/m);
    const all = await boxes(".vertex rect");
    assert.equal(all.length, 108);
    for (const a of all) {
      assert.ok(a.left > 0 && a.top > 0 && a.right < 1440 && a.bottom < 900 && a.width > 55, JSON.stringify(a));
    }
    assertApart(all);
    await press("5");
    await see("h2", "No denials");
  });

  const quiet = Object.assign(shop(), { flows: [], uncounted: [{ Node: "w1", Reason: "it does not answer" }] });
  await scenario("a map without flows says why", quiet, async () => {
    await see("#summary", "No connection was counted in the last 10 minutes");
    await see("#summary", "The flows of w1 are not counted: it does not answer");
  });

  await scenario("empty and failed states say what to do", new Cluster(), async (cluster, dashboard) => {
    await see("h2", "No services yet");
    cluster.down = true;
    await see("#banner", "connection to the daemon");
    Object.assign(cluster, { down: false, nodes: [] });
    await see(".placeholder", "ask a manager");
    assert.equal(await page.locator("#banner").textContent(), "");
    await page.evaluate(() => sessionStorage.clear());
    await page.reload();
    await see("h2", "needs its token");
    dashboard.stop();
    await see("h2", "meshctl does not answer");
  });

  const webAndApi = (lab) => {
    lab.service("shop_api", "--replicas 2");
    lab.service("shop_web", "--detach", "shop_api:80@50", "shop_aip:80@2");
  };
  await scenario("a real cluster's bad canary is named", new Lab(webAndApi), async (lab) => {
    lab.ctl("service update --detach --canary 50% --env-add RESET=1 shop_api");
    await lab.until("service canary shop_api", /Verdict: bad/);
    await see(".card", /(\d)\/\1 · canary 50%/);
    await click(".card", "canary 50%");
    await see(".release", /Verdict: bad.*Canary 50%.*\d reset/);
    await see("#panel tr", /running.*\d%.*\d MiB/);
    await see(".content .notice", /shop_api.\d on .* then resets them/);
    await click("#panel a", "Backends");
    await see("#panel tr", /\(canary\).*\d reset/);
    await click("#panel a", "Connections");
    await see("#panel tr", /shop_web → shop_api.*:80\/tcp.*opened/);
    await click(".card", "shop_web");
    await click("#panel a", "Counters");
    await see("#panel td", /shop_aip.*Network shop has shop_api/);
    await press("3");
    await see("#page tr", /w1.*\d%.*iB/);
  });
});
