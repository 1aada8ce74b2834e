// Checks a page in the light theme, the dark theme and a narrow window.
import { deepEqual, ok } from "node:assert/strict";
import { join } from "node:path";
import axe from "axe-core";

export const WIDE = { width: 1100, height: 660 };
const NARROW = { width: 390, height: 800 };

async function assertAccessible(page, name, options) {
  const { violations } = await page.evaluate(
    (only) => globalThis.axe.run({ resultTypes: ["violations"], ...only }),
    options,
  );
  deepEqual([name, ...violations.map(({ id, nodes }) => `${id}: ${nodes.map(({ html }) => html).join(" ")}`)], [name]);
}

/** With a `directory`, also writes a screenshot of each variant there. */
export async function checkAppearance(page, name, directory) {
  const screenshot = (variant) =>
    directory && page.screenshot({ path: join(directory, `${name}-${variant}.png`), fullPage: true, caret: "initial" });
  await page
    .getByText(/^Loading.*…$/)
    .first()
    .waitFor({ state: "detached" });
  if (!(await page.evaluate(() => "axe" in globalThis))) await page.evaluate(axe.source);
  await assertAccessible(page, name, {});
  await screenshot("light");
  await page.emulateMedia({ colorScheme: "dark" });
  await assertAccessible(page, `${name}, dark`, { runOnly: ["color-contrast"] });
  await screenshot("dark");
  await page.emulateMedia({ colorScheme: "light" });
  await page.setViewportSize(NARROW);
  await screenshot("narrow");
  ok(
    await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth),
    `${name} is wider than a narrow window`,
  );
  await page.setViewportSize(WIDE);
}
