// Templates and shared state. An interpolated value becomes text or an attribute, never markup.
import { h } from '../vendor/preact/preact.mjs';
import { useEffect, useErrorBoundary, useLayoutEffect, useRef, useState } from '../vendor/preact/hooks.mjs';
import htm from '../vendor/htm/htm.mjs';

export { createContext, render } from '../vendor/preact/preact.mjs';
export * from '../vendor/preact/hooks.mjs';
export { useErrorBoundary, useLayoutEffect, useRef, useState }; // by name, because tsc cannot read the compressed library
export const html = htm.bind(h);

// shared returns an observable value. A component that calls use() renders again when the value changes.
export function shared(value) {
  const followers = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      followers.forEach(tell => tell({}));
    },
    use() {
      const [, tell] = useState();
      const drawn = value;
      useEffect(() => {
        followers.add(tell);
        if (value !== drawn) tell({});
        return () => followers.delete(tell);
      }, []);
      return value;
    },
  };
}
