// The unit tests, which need no browser.
import "./axes.ts";
import "./csv.ts";
import "./sort.ts";
import "./encode.ts";
import "./file-types.ts";
import "./rates.ts";
import "./share.ts";
import "./sign.ts";
import "./format.ts";
