// Regenerates docs/pictures/dashboard.png from a real cluster: `npm run picture`, as root.

import { startBrowser } from "./harness.js";
import { Lab } from "./lab.js";

const lab = new Lab(() => {
  lab.service("shop_db", "--env PORT=5432");
  lab.service("shop_cache", "--env PORT=6379 --replicas 2");
  lab.service("shop_api", "--replicas 3 --label mesh.allow-from=web:80",
    "shop_db:5432@3", "shop_cache:6379@20");
  lab.service("shop_web", "--replicas 2", "shop_api:80@30");
  lab.service("shop_worker", "", "shop_db:5432@2");
  lab.service("ops_backup", "", "shop_db:5432@0.2", "shop_api:80@0.1");
});
const browser = await startBrowser();
const dashboard = await lab.start();
try {
  lab.ctl("service update --canary 25% --env-add RESET=1 shop_api");
  // Rates are averages over a minute, so they take about this many connections to settle.
  await lab.until("flows --format {{.Connections}} shop_web", /^[3-9]\d{3}$/m);
  const page = await browser.newPage({ viewport: { width: 1440, height: 820 } });
  await page.goto(dashboard.url);
  await page.locator(".card", { hasText: "canary" }).click();
  await page.locator("#panel td", { hasText: "MiB" }).first().waitFor();
  await page.mouse.move(0, 0);
  await page.screenshot({ path: "../../docs/pictures/dashboard.png" });
} finally {
  dashboard.stop();
  await browser.close();
}
