// Orders branches as the rows of a tree. It uses no DOM.

/**
 * @typedef {object} TreeNode
 * @property {Api.Branch} branch
 * @property {Api.TimelineStorage | undefined} storage
 * @property {Api.UsageFigures | undefined} usage
 * @property {TreeNode | undefined} parent
 * @property {TreeNode[]} children
 * @property {TreeNode[]} backups its previous states, oldest first
 * @property {number} created in milliseconds since 1970
 * @property {number} forked the time in the parent's history at which it starts
 */

/** @typedef {{ node: TreeNode, depth: number, parentRow: number, isOpen: boolean, isMatch: boolean }} Row */

/**
 * @param {Api.Branch[]} branches
 * @param {Api.TimelineStorage[]} storage
 * @param {Api.BranchUsage[]} usages
 * @returns {Map<string, TreeNode>} by timeline
 */
export function link(branches, storage, usages) {
  const used = new Map(usages.map(({ timeline, usage }) => [timeline, usage]));
  const stored = new Map(storage.map((figures) => [figures.timeline, figures]));
  /** @type {Map<string, TreeNode>} */
  const nodes = new Map();
  for (const branch of branches) {
    const created = branch.created ? Date.parse(branch.created) : Date.now();
    nodes.set(branch.timeline, {
      branch,
      storage: stored.get(branch.timeline),
      usage: used.get(branch.timeline),
      parent: undefined,
      children: [],
      backups: [],
      created,
      forked: created,
    });
  }
  const oldestFirst = [...nodes.values()].sort((a, b) => a.created - b.created);
  const named = new Map(
    oldestFirst.filter(({ branch }) => branch.state !== "deleted").map((it) => [it.branch.name, it]),
  );
  for (const node of oldestFirst) {
    const parent = nodes.get(node.branch.parent_timeline ?? "");
    if (parent && node.storage?.branch_point) {
      node.forked = Math.min(node.created, Math.max(parent.created, Date.parse(node.storage.branch_point)));
    }
  }
  for (const node of oldestFirst) {
    const { name, backup_of, source, parent_timeline } = node.branch;
    const parent = nodes.get(parent_timeline ?? "");
    // In storage, a restored branch is a child of its backup. It is drawn as the line from which the backup forks.
    const isRestored = parent?.branch.backup_of === (backup_of ?? name);
    if (parent && isRestored) {
      [node.created, node.forked, parent.created, parent.forked] = [
        parent.created,
        parent.forked,
        node.forked,
        node.forked,
      ];
    }
    node.parent = named.get(backup_of ?? source ?? "") ?? (isRestored ? undefined : parent);
    if (backup_of && node.branch.state !== "deleted") named.get(backup_of)?.backups.push(node);
  }
  breakCycles(oldestFirst);
  for (const node of oldestFirst) node.parent?.children.push(node);
  // With the latest branch point first, no connector crosses a sibling's bar.
  for (const { children } of nodes.values()) children.sort((a, b) => b.forked - a.forked || b.created - a.created);
  return nodes;
}

/**
 * A restore gives a branch a new, nearly empty timeline. Its data stays in the old one, which becomes a backup.
 * @param {TreeNode} node
 */
export function storedWithBackups(node) {
  const known = [node, ...node.backups].flatMap(({ usage }) => usage?.bucket_bytes ?? []);
  return known.length > 0 ? known.reduce((sum, size) => sum + size) : null;
}

/**
 * Branches that were reset from each other would otherwise have no root, and so no row.
 * @param {TreeNode[]} nodes
 */
function breakCycles(nodes) {
  /** @type {Map<TreeNode, TreeNode>} */
  const reachedFrom = new Map();
  for (const start of nodes) {
    /** @type {TreeNode | undefined} */
    let node = start;
    for (; node && !reachedFrom.has(node); node = node.parent) reachedFrom.set(node, start);
    if (node && reachedFrom.get(node) === start) node.parent = undefined;
  }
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
  // A stack instead of recursion: a chain can be thousands of branches long.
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
