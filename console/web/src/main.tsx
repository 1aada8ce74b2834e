// The console's entry point.
import { render } from "preact";
import { startRouter } from "./lib/route.ts";
import { requestSession } from "./lib/tabs.ts";
import { App } from "./pages/app.tsx";
import "./style.css";

const container = document.getElementById("app");
startRouter();
if (container) void requestSession().then(() => render(<App />, container));
