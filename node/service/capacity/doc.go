// Package capacity admits guests. It collects the input of the checks in package admission, serializes the admission
// of new guests, and counts those whose disks are still being created, which can take hours.
package capacity
