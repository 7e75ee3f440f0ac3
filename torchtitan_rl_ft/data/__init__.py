"""Users' data files as checked rows.

locate -> formats (json_rows, csv_rows, arrow_rows) -> layout -> scan -> dataset
files     records with line numbers                    prompts   checks  random access
"""
