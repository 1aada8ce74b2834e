// XML of S3, IAM and STS, as small trees.

export class XmlNode {
  constructor(private readonly element: Element | undefined) {}

  get name(): string {
    return this.element?.localName ?? "";
  }

  /** The first child of this name; an empty tree when there is none. */
  child(name: string): XmlNode {
    return new XmlNode(this.children(name)[0]?.element);
  }

  children(name?: string): XmlNode[] {
    const all = [...(this.element?.children ?? [])];
    return all
      .filter((element) => name === undefined || element.localName === name)
      .map((element) => new XmlNode(element));
  }

  /** The text of a child; empty when there is none. */
  text(name?: string): string {
    return (name === undefined ? this : this.child(name)).element?.textContent ?? "";
  }

  /** Of IAM's lists. */
  members(name: string): XmlNode[] {
    return this.child(name).children("member");
  }
}

export function parseXml(text: string): XmlNode {
  // Of an error the parser makes a page with a style, which the page's policy refuses with noise.
  if (!text.startsWith("<")) return new XmlNode(undefined);
  const root = new DOMParser().parseFromString(text, "application/xml").documentElement;
  return new XmlNode(
    root.getElementsByTagName("parsererror").length || root.localName === "parsererror" ? undefined : root,
  );
}
