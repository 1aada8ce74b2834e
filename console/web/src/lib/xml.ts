// A small wrapper for reading the XML responses of S3, IAM and STS.

export class XmlNode {
  constructor(private readonly element: Element | undefined) {}

  get name(): string {
    return this.element?.localName ?? "";
  }

  /** The first child with this name, or an empty node. */
  child(name: string): XmlNode {
    return new XmlNode(this.children(name)[0]?.element);
  }

  children(name?: string): XmlNode[] {
    const all = [...(this.element?.children ?? [])];
    return all
      .filter((element) => name === undefined || element.localName === name)
      .map((element) => new XmlNode(element));
  }

  /** The text of the named child, or of this node; empty if there is none. */
  text(name?: string): string {
    return (name === undefined ? this : this.child(name)).element?.textContent ?? "";
  }

  /** The elements of an IAM list. */
  members(name: string): XmlNode[] {
    return this.child(name).children("member");
  }
}

export function parseXml(text: string): XmlNode {
  // Do not pass non-XML text to DOMParser: its error document has inline styles, which make the browser log a Content
  // Security Policy violation.
  if (!text.startsWith("<")) return new XmlNode(undefined);
  const root = new DOMParser().parseFromString(text, "application/xml").documentElement;
  return new XmlNode(
    root.getElementsByTagName("parsererror").length || root.localName === "parsererror" ? undefined : root,
  );
}
