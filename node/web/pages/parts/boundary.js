// Confines a fault in drawing a page to that page.
import { html, useErrorBoundary } from '../lib/ui.js';
import { Failure } from './bits.js';
import { t } from '../words.js';

/**
 * Boundary needs a key that changes with the page, or it would keep showing the fault.
 * @param {{ children: unknown }} props
 */
export function Boundary({ children }) {
  const [error] = useErrorBoundary(console.error);
  return error ? html`<${Failure} error=${{ message: t.pageFailed, hint: String(error) }} />` : children;
}
