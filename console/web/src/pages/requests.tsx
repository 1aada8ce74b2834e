// The latest entries of this gateway's audit log.
import { Fragment } from "preact";
import { useState } from "preact/hooks";
import { type AuditEntry, getAuditLog } from "../lib/admin.ts";
import { formatBytes, formatLatency, formatTime, formatTimestamp } from "../lib/format.ts";
import { DetailList, ErrorNotice, Field, Heading, Loading, Status } from "../ui/components.tsx";
import { useLoad } from "../ui/load.ts";

const POLL_INTERVAL_MS = 3000;

const principalOf = (entry: AuditEntry): string =>
  entry.principal?.replace(/^arn:aws:[a-z]+::\d+:/, "") ?? entry.access_key ?? "anonymous";
const actionOf = (entry: AuditEntry): string => entry.action ?? entry.method ?? "";
const idOf = (entry: AuditEntry): string => `${entry.request_id}/${entry.entry ?? 0}`;
const resourceOf = (entry: AuditEntry): string => entry.resource?.replace(/^arn:aws:s3:::/, "") ?? entry.path ?? "";

export function Requests() {
  const [filter, setFilter] = useState("");
  const [isPaused, setPaused] = useState(false);
  const [errorsOnly, setErrorsOnly] = useState(false);
  const [expandedId, setExpandedId] = useState<string>();
  const {
    value: auditLog,
    error,
    reload,
  } = useLoad(getAuditLog, ["audit"], isPaused || expandedId ? 0 : POLL_INTERVAL_MS);
  const matchesFilter = (entry: AuditEntry) =>
    (!errorsOnly || (entry.status ?? 500) >= 400) &&
    `${principalOf(entry)} ${entry.access_key} ${actionOf(entry)} ${resourceOf(entry)} ${entry.source} ${entry.error} ${entry.request_id}`
      .toLowerCase()
      .includes(filter.toLowerCase());
  const entries = auditLog?.filter(matchesFilter) ?? [];
  return (
    <>
      <Heading>Recent requests</Heading>
      <p class="muted">This gateway's latest requests, newest first. For a full history, configure an audit log.</p>
      <div class="toolbar">
        <Field
          label="Filter"
          placeholder="user, bucket, key, address, request id"
          type="search"
          value={filter}
          onInput={setFilter}
        />
        <label class="checkbox">
          <input
            type="checkbox"
            checked={errorsOnly}
            onChange={(event) => setErrorsOnly(event.currentTarget.checked)}
          />
          Errors only
        </label>
        <label class="checkbox">
          <input type="checkbox" checked={isPaused} onChange={(event) => setPaused(event.currentTarget.checked)} />
          Pause updates
        </label>
      </div>
      <ErrorNotice error={error} retry={reload} />
      {!auditLog && !error && <Loading />}
      {auditLog && !entries.length && <p>No matching requests.</p>}
      {entries.length > 0 && (
        <div class="scrollable">
          <table>
            <thead>
              <tr>
                <th scope="col">Time</th>
                <th scope="col">Principal</th>
                <th scope="col">Action</th>
                <th scope="col">Resource</th>
                <th scope="col">Status</th>
                <th scope="col" class="number wide-only">
                  Duration
                </th>
              </tr>
            </thead>
            <tbody>
              {entries.map((entry) => (
                <Fragment key={idOf(entry)}>
                  <tr>
                    <td>
                      <button
                        type="button"
                        class="link"
                        aria-expanded={expandedId === idOf(entry)}
                        onClick={() => setExpandedId(expandedId === idOf(entry) ? undefined : idOf(entry))}
                      >
                        {formatTime(new Date(entry.time))}
                      </button>
                    </td>
                    <td>{principalOf(entry)}</td>
                    <td>{actionOf(entry)}</td>
                    <td class="key">{resourceOf(entry)}</td>
                    <td>
                      <ResponseStatus entry={entry} />
                    </td>
                    <td class="number wide-only">{formatLatency((entry.duration_ms ?? 0) / 1000)}</td>
                  </tr>
                  {expandedId === idOf(entry) && (
                    <tr class="details">
                      <td colSpan={6}>
                        <RequestDetails entry={entry} />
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

function ResponseStatus({ entry }: { entry: AuditEntry }) {
  const status = entry.status ?? 0;
  if (!status) return <Status kind="warning">client disconnected</Status>;
  const kind = status < 400 ? "ok" : status < 500 ? "warning" : "critical";
  return (
    <Status kind={kind}>
      {status} {entry.error}
    </Status>
  );
}

function RequestDetails({ entry }: { entry: AuditEntry }) {
  const fields: [string, string | null | undefined][] = [
    ["Time", formatTimestamp(new Date(entry.time))],
    ["Decision", entry.decision && `${entry.decision}: ${entry.reason}`],
    ["Request", `${entry.method} ${entry.path}`],
    ["Request id", entry.request_id],
    ["Access key", entry.access_key],
    ["Source", entry.source],
    ["User agent", entry.user_agent],
    ["Transferred", `${formatBytes(entry.bytes_in ?? 0)} received, ${formatBytes(entry.bytes_out ?? 0)} sent`],
  ];
  return <DetailList items={fields} />;
}
