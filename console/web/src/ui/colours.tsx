// Light or dark: as the system has it, unless the user says otherwise.
import { useEffect, useState } from "preact/hooks";
import { Choice } from "./parts.tsx";

const PLACE = "tenfour.colours";
const CHOICES = { "": "System", light: "Light", dark: "Dark" };

export function Colours() {
  const [choice, setChoice] = useState(localStorage.getItem(PLACE) ?? "");
  useEffect(() => {
    document.documentElement.style.colorScheme = choice || "light dark";
    localStorage.setItem(PLACE, choice);
  }, [choice]);
  return <Choice label="Theme" value={choice} choices={Object.entries(CHOICES)} onChoose={setChoice} />;
}
