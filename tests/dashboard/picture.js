// Regenerates docs/pictures/dashboard.png from a made-up cluster: `npm run picture`.

import { shop } from "./cluster.js";
import { startBrowser, startDashboard } from "./harness.js";

const browser = await startBrowser();
const dashboard = await startDashboard(shop());
try {
  const page = await browser.newPage({ viewport: { width: 1440, height: 680 } });
  await page.goto(dashboard.url);
  await page.locator("#summary a", { hasText: "Denied" }).click();
  await page.locator("#panel td", { hasText: "3 denied" }).waitFor();
  await page.screenshot({ path: "../../docs/pictures/dashboard.png" });
} finally {
  dashboard.stop();
  await browser.close();
}
