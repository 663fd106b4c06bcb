// Package tune makes a Linux from elsewhere at home in a guest, by a script that runs there. The
// script may run any number of times, and keeps a copy of each file that it changes.
package tune
