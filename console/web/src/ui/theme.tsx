// The theme selector. The default follows the system's setting.
import { useEffect, useState } from "preact/hooks";
import { Select } from "./components.tsx";

const STORAGE_KEY = "tenfour.colours";
const THEMES = { "": "System", light: "Light", dark: "Dark" };

export function ThemeSelect() {
  const [theme, setTheme] = useState(localStorage.getItem(STORAGE_KEY) ?? "");
  useEffect(() => {
    document.documentElement.style.colorScheme = theme || "light dark";
    localStorage.setItem(STORAGE_KEY, theme);
  }, [theme]);
  return <Select label="Theme" value={theme} options={Object.entries(THEMES)} onChange={setTheme} />;
}
