// Breadcrumb links to the parents of a folder or an object.
import { href } from "../lib/route.ts";

/** `parent` is the prefix of the enclosing folder; undefined for the bucket itself. */
export function Breadcrumbs({ bucket, parent }: { bucket: string; parent?: string | undefined }) {
  const parts = (parent ?? "").split("/").slice(0, -1);
  const crumbs = [
    { label: "Buckets", to: href("buckets"), id: "" },
    ...(parent === undefined ? [] : [{ label: bucket, to: href("bucket", { bucket }), id: "bucket" }]),
    ...parts.map((part, index) => {
      const prefix = `${parts.slice(0, index + 1).join("/")}/`;
      return { label: part || "/", to: href("bucket", { bucket, prefix }), id: prefix };
    }),
  ];
  return (
    <nav class="breadcrumbs" aria-label="Path">
      {crumbs.map(({ label, to, id }) => (
        <a key={id} href={to}>
          {label}
        </a>
      ))}
    </nav>
  );
}
