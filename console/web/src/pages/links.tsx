// The section of the Services page on broken network links and wrong clocks.
import type { Cluster } from "../lib/admin.ts";
import { formatDuration } from "../lib/format.ts";
import { Pager, Section, Status } from "../ui/components.tsx";
import { useLocalPages } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";

const ROWS_PER_PAGE = 20;

export function LinksAndClocks({ cluster }: { cluster: Cluster }) {
  const problems = [
    ...cluster.broken_links.map(({ from, to }) => ({ process: from, problem: `cannot reach ${to}` })),
    ...cluster.wrong_clocks.map(({ process, offset_ms: offsetMs }) => ({
      process,
      problem: `clock is ${formatDuration(Math.abs(offsetMs) / 1000)} ${offsetMs > 0 ? "ahead" : "behind"}`,
    })),
  ];
  const pages = useLocalPages(problems, ROWS_PER_PAGE, []);
  return (
    <Section title="Links and clocks">
      {problems.length === 0 && (
        <p>
          <Status kind="ok">No process reports a broken link or a wrong clock.</Status>
        </p>
      )}
      <Table
        rows={pages.items}
        rowKey={({ process, problem }) => `${process} ${problem}`}
        columns={[
          { label: "Process", class: "key", cell: ({ process }) => process },
          { label: "Problem", cell: ({ problem }) => <Status kind="warning">{problem}</Status> },
        ]}
      />
      <Pager pages={pages} subject="links and clocks" />
      {cluster.broken_links.length > 0 && (
        <p class="muted">Both ends of a broken link are running. Check firewalls, routes and MTUs.</p>
      )}
    </Section>
  );
}
