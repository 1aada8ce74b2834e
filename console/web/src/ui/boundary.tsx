// Shows a page's rendering error without breaking the rest of the console.
import { Component, type ComponentChildren } from "preact";
import { ErrorNotice } from "./components.tsx";

export class ErrorBoundary extends Component<{ children: ComponentChildren }, { error?: unknown }> {
  override state: { error?: unknown } = {};

  static override getDerivedStateFromError(error: unknown) {
    return { error };
  }

  override render() {
    const { error } = this.state;
    if (!error) return this.props.children;
    return <ErrorNotice error={error} retry={() => this.setState({ error: undefined })} />;
  }
}
