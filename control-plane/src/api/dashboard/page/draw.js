// Makes the page equal to a description of it, and touches only what differs.

const SVG = 'http://www.w3.org/2000/svg';

/** Spells out the characters that break a line or change the direction of text. */
const printable = (text) => String(text).replace(/[\p{Cc}\p{Bidi_Control}\p{Zl}\p{Zp}]/gu,
  (c) => (c === '\n' ? '\\n' : `\\u{${c.codePointAt(0).toString(16)}}`));

/** Describes an element. Children may be nested lists, texts, or nothing. */
export const h = (tag, props, ...kids) => ({ tag, props: props ?? {}, kids: flat(kids, []) });

function flat(kids, all) {
  for (const kid of kids) {
    if (Array.isArray(kid)) flat(kid, all);
    else if (kid !== null && kid !== undefined && kid !== false) all.push(kid);
  }
  return all;
}

/** Gives the same description again while its data is the same object. */
export function remember(describe) {
  const known = new WeakMap();
  return (data) => {
    if (!known.has(data)) known.set(data, describe(data));
    return known.get(data);
  };
}

/** Makes the children of `parent` equal to their description. */
export function draw(parent, kids) {
  const keyed = new Map();
  for (const node of parent.childNodes) {
    const key = node.described?.props.key;
    if (key !== undefined) keyed.set(key, node);
  }
  let at = parent.firstChild;
  for (const kid of flat([kids], [])) {
    const key = kid.props?.key;
    let node = key === undefined ? at : keyed.get(key);
    if (key === undefined && node?.described?.props.key !== undefined) node = null;
    if (!node || !fits(node, kid)) {
      node = make(parent, kid);
      parent.insertBefore(node, at);
    } else if (node === at) {
      at = at.nextSibling;
    } else {
      parent.insertBefore(node, at);
    }
    update(node, kid);
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

const fits = (node, kid) =>
  kid.tag ? node.described?.tag === kid.tag : node.nodeType === Node.TEXT_NODE;

function make(parent, kid) {
  if (!kid.tag) return document.createTextNode('');
  const space = kid.tag === 'svg' ? SVG : parent.namespaceURI;
  return document.createElementNS(space, kid.tag);
}

function update(node, kid) {
  if (!kid.tag) {
    const text = printable(kid);
    if (node.data !== text) node.data = text;
    return;
  }
  const before = node.described;
  if (before === kid) return;
  node.described = kid;
  for (const name in before?.props) if (!(name in kid.props)) set(node, name, null);
  for (const name in kid.props) {
    const value = kid.props[name];
    if (value !== before?.props[name]) set(node, name, value, !before);
  }
  // What others fill in, they keep.
  if (!kid.props.foreign) draw(node, kid.kids);
}

function set(node, name, value, isNew) {
  if (name === 'key' || name === 'foreign') return;
  if (name.startsWith('on')) node[name] = value;
  // As a style attribute it would be refused (Content-Security-Policy).
  else if (name.startsWith('--')) node.style.setProperty(name, value);
  // What somebody types or opens is theirs.
  else if (name === 'value' || name === 'checked' || name === 'open') {
    if (isNew || name === 'value') node[name] = value ?? '';
  } else if (value === null || value === undefined || value === false) node.removeAttribute(name);
  else node.setAttribute(name, value === true ? '' : printable(value));
}
