// Who did what: the newest requests that this gateway remembers.
import { Fragment } from "preact";
import { useState } from "preact/hooks";
import { audit, type Line } from "../lib/admin.ts";
import { bytes, clock, latency, when } from "../lib/words.ts";
import { useLoad } from "../ui/load.ts";
import { Failure, Field, Heading, State, Waiting } from "../ui/parts.tsx";

const EVERY_MS = 3000;

const whoOf = (line: Line): string =>
  line.principal?.replace(/^arn:aws:[a-z]+::\d+:/, "") ?? line.access_key ?? "anonymous";
const whatOf = (line: Line): string => line.action ?? line.method ?? "";
const idOf = (line: Line): string => `${line.request_id}/${line.entry ?? 0}`;
const whereOf = (line: Line): string => line.resource?.replace(/^arn:aws:s3:::/, "") ?? line.path ?? "";

export function Requests() {
  const [sought, setSought] = useState("");
  const [isHeld, setHeld] = useState(false);
  const [isFailed, setFailed] = useState(false);
  const [open, setOpen] = useState<string>();
  const { value, error, reload } = useLoad(audit, ["audit"], isHeld || open ? 0 : EVERY_MS);
  const isWanted = (line: Line) =>
    (!isFailed || (line.status ?? 500) >= 400) &&
    `${whoOf(line)} ${line.access_key} ${whatOf(line)} ${whereOf(line)} ${line.source} ${line.error} ${line.request_id}`
      .toLowerCase()
      .includes(sought.toLowerCase());
  const found = value?.filter(isWanted) ?? [];
  return (
    <>
      <Heading>Recent requests</Heading>
      <p class="quiet">This gateway's latest requests, newest first. The audit log on its host has the full history.</p>
      <div class="tools">
        <Field
          label="Filter"
          placeholder="user, bucket, key, address, request id"
          type="search"
          value={sought}
          onInput={setSought}
        />
        <label class="tick">
          <input type="checkbox" checked={isFailed} onChange={(event) => setFailed(event.currentTarget.checked)} />
          Errors only
        </label>
        <label class="tick">
          <input type="checkbox" checked={isHeld} onChange={(event) => setHeld(event.currentTarget.checked)} />
          Pause updates
        </label>
      </div>
      <Failure error={error} retry={reload} />
      {!value && !error && <Waiting />}
      {value && !found.length && <p>No matching requests.</p>}
      {found.length > 0 && (
        <div class="scrolls">
          <table>
            <thead>
              <tr>
                <th scope="col">Time</th>
                <th scope="col">Principal</th>
                <th scope="col">Action</th>
                <th scope="col">Resource</th>
                <th scope="col">Status</th>
                <th scope="col" class="number aside">
                  Duration
                </th>
              </tr>
            </thead>
            <tbody>
              {found.map((line) => (
                <Fragment key={idOf(line)}>
                  <tr>
                    <td>
                      <button
                        type="button"
                        class="link"
                        aria-expanded={open === idOf(line)}
                        onClick={() => setOpen(open === idOf(line) ? undefined : idOf(line))}
                      >
                        {clock(new Date(line.time))}
                      </button>
                    </td>
                    <td>{whoOf(line)}</td>
                    <td>{whatOf(line)}</td>
                    <td class="key">{whereOf(line)}</td>
                    <td>
                      <Answer line={line} />
                    </td>
                    <td class="number aside">{latency((line.duration_ms ?? 0) / 1000)}</td>
                  </tr>
                  {open === idOf(line) && (
                    <tr class="details">
                      <td colSpan={6}>
                        <Details line={line} />
                      </td>
                    </tr>
                  )}
                </Fragment>
              ))}
            </tbody>
          </table>
        </div>
      )}
    </>
  );
}

function Answer({ line }: { line: Line }) {
  const status = line.status ?? 0;
  if (!status) return <State kind="warning">client disconnected</State>;
  const kind = status < 400 ? "ok" : status < 500 ? "warning" : "critical";
  return (
    <State kind={kind}>
      {status} {line.error}
    </State>
  );
}

function Details({ line }: { line: Line }) {
  const facts: [string, string | null | undefined][] = [
    ["Time", when(new Date(line.time))],
    ["Decision", line.decision && `${line.decision}: ${line.reason}`],
    ["Request", `${line.method} ${line.path}`],
    ["Request id", line.request_id],
    ["Access key", line.access_key],
    ["Source", line.source],
    ["User agent", line.user_agent],
    ["Received, sent", `${bytes(line.bytes_in ?? 0)}, ${bytes(line.bytes_out ?? 0)}`],
  ];
  return (
    <dl class="list">
      {facts
        .filter(([, value]) => value)
        .map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}
