// tests/console/lint generates the rest of this namespace from the OpenAPI document.
declare namespace Api {
  type Page<T> = Omit<Page_Branch, "items"> & { items: T[] };
  type Host = Controller | Agent | Node;
}

/** What an element may contain. Strings become text nodes, never markup. */
type Child = Node | string | number | null | undefined | false | Child[];

/** What the router gives to a page. */
interface Visit {
  /** The `:name` segments of the page's path. */
  params: Record<string, string>;
  query: URLSearchParams;
  /** Aborted when the user leaves the page. */
  signal: AbortSignal;
}
