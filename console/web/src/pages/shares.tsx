// The section of the Services page on users' weights and ceilings.
import { getShares } from "../lib/admin.ts";
import { formatBytes, formatCount } from "../lib/format.ts";
import { LoadStatus, Pager, Section } from "../ui/components.tsx";
import { useLoad, useLocalPages } from "../ui/load.ts";
import { Table } from "../ui/table.tsx";
import { AdminCommand } from "./advice.tsx";

const SHARES_PER_PAGE = 20;

const formatCeiling = (rate: number | null, format: (rate: number) => string) =>
  rate === null ? "unlimited" : `${format(rate)}/s`;

export function Shares() {
  const shares = useLoad(getShares, ["shares"]);
  const pages = useLocalPages(shares.value ?? [], SHARES_PER_PAGE, []);
  return (
    <Section title="Shares">
      <p class="muted">Weights divide a busy cluster among its users. Ceilings limit a user at each gateway.</p>
      <LoadStatus load={shares} />
      {shares.value?.length === 0 && <p>No user has a weight or a ceiling.</p>}
      <Table
        rows={pages.items}
        rowKey={({ account }) => account}
        columns={[
          { label: "User", class: "key", cell: ({ user }) => user },
          { label: "Weight", class: "number", cell: ({ weight }) => weight },
          { label: "Throughput", class: "number", cell: (share) => formatCeiling(share.bytes_per_second, formatBytes) },
          {
            label: "Requests",
            class: "number",
            cell: (share) => formatCeiling(share.requests_per_second, formatCount),
          },
        ]}
      />
      <Pager pages={pages} subject="shares" />
      <details class="more">
        <summary>Set a share</summary>
        <AdminCommand words={["quota", "set", "--user", "NAME", "--weight", "3", "--bytes-per-second", "2GiB"]} />
      </details>
    </Section>
  );
}
