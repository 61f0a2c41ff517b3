// Orders branches as the rows of a tree. It uses no DOM.

/**
 * @typedef {object} TreeNode
 * @property {Api.Branch} branch
 * @property {Api.TimelineStorage | undefined} storage
 * @property {TreeNode | undefined} parent
 * @property {TreeNode[]} children
 * @property {number} created in milliseconds since 1970
 * @property {number} forked the time in the parent's history at which it starts
 */

/** @typedef {{ node: TreeNode, depth: number, parentRow: number, isOpen: boolean, isMatch: boolean }} Row */

/**
 * @param {Api.Branch[]} branches
 * @param {Api.TimelineStorage[]} storage
 * @returns {Map<string, TreeNode>} by timeline
 */
export function link(branches, storage) {
  const stored = new Map(storage.map((figures) => [figures.timeline, figures]));
  /** @type {Map<string, TreeNode>} */
  const nodes = new Map();
  for (const branch of branches) {
    const created = branch.created ? Date.parse(branch.created) : Date.now();
    nodes.set(branch.timeline, {
      branch,
      storage: stored.get(branch.timeline),
      parent: undefined,
      children: [],
      created,
      forked: created,
    });
  }
  for (const node of nodes.values()) {
    node.parent = nodes.get(node.branch.parent_timeline ?? "");
    node.parent?.children.push(node);
    if (node.parent && node.storage?.branch_point) {
      node.forked = Math.min(node.created, Math.max(node.parent.created, Date.parse(node.storage.branch_point)));
    }
  }
  // With the latest branch point first, no connector crosses a sibling's bar.
  for (const { children } of nodes.values()) children.sort((a, b) => b.forked - a.forked || b.created - a.created);
  return nodes;
}

/**
 * A search shows the matches with their ancestors, even collapsed ones.
 * @param {Map<string, TreeNode>} nodes
 * @param {string} search in lower case
 * @param {Set<string>} collapsed timelines
 * @returns {Row[]}
 */
export function flatten(nodes, search, collapsed) {
  const matches = (/** @type {TreeNode} */ { branch }) =>
    branch.name.toLowerCase().includes(search) || branch.timeline === search;
  /** @type {Set<TreeNode>} */
  const shown = new Set();
  for (const found of [...nodes.values()].filter(matches)) {
    for (let /** @type {TreeNode | undefined} */ node = found; node && !shown.has(node); node = node.parent)
      shown.add(node);
  }
  /** @type {Row[]} */
  const rows = [];
  // A stack instead of recursion: each restore makes the tree one level deeper.
  const roots = [...shown].filter((node) => !node.parent).sort((a, b) => b.created - a.created);
  const stack = roots.map((node) => ({ node, depth: 0, parentRow: -1 }));
  for (let next = stack.pop(); next; next = stack.pop()) {
    const { node, depth } = next;
    const isOpen = search !== "" || !collapsed.has(node.branch.timeline);
    rows.push({ ...next, isOpen, isMatch: matches(node) });
    for (const child of isOpen ? node.children.toReversed() : []) {
      if (shown.has(child)) stack.push({ node: child, depth: depth + 1, parentRow: rows.length - 1 });
    }
  }
  return rows;
}
